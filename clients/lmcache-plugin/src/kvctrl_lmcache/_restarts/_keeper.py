"""The thread that records a rank's disk, and adopts that of its predecessor, and the calls with which the rest of the plugin reaches it."""

import contextlib
import dataclasses
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import cast
from weakref import WeakKeyDictionary

from .._cache import _directories, _disk, _pins
from .._lmcache import DISK, DiskBackend, Engine, Key
from .._sharing import _keys, _weights
from . import _durable, _journal, _leftovers, _owners, _saved_pins, _succession
from ._adoption import BATCH_FILES, Adoption
from ._recorder import RECORD_BYTES, ChunkRecorder, PinRecorder

RECORD_SECONDS = 0.25  # between two batches of syncs
BURST_SECONDS = 5.0  # the longest that the syncs give way to writes
PAUSE_SECONDS = 0.001  # between two batches of an adoption
LOOK_SECONDS = 1.0  # between two looks for a predecessor that is still running
WAIT_SECONDS = 1200.0  # for such a predecessor. It exceeds the lease of one that has crashed on another machine.
TIDY_SECONDS = 60.0
CLOSE_SECONDS = 2.0  # With the deregistration, it fits in the time that vLLM gives an engine to exit.
RECOVERING, WAITING = "recovering", "waiting"  # the values of pluginwire.Disk.Recovery

_logger = logging.getLogger(__package__)


class Keeper:
    def __init__(self, engine: Engine, disk: DiskBackend, run: str, identity: _weights.Identity, origin: Future[str]) -> None:
        """identity is that of the first weights. Its origin is still to come, and is empty if they cannot be identified."""
        self.recovery = RECOVERING
        self._engine, self._disk, self._first, self._origin = engine, disk, identity, origin
        self.owner = _owners.Owner(engine.config.lmcache_instance_id, run)
        self._lock = threading.Lock()  # It guards the owner's record, and the choice of the recorder.
        self._chunks: ChunkRecorder | None = ChunkRecorder(disk)  # None while nothing identifies the disk's chunks
        self._pins = PinRecorder(disk, _pins.of(engine, DISK)) if engine.lmcache_worker else None
        self._saving_pins = threading.Lock()
        self.adoption = Adoption(engine, disk, self._chunks, self._pins)
        self._exited_before: set[str] = set()  # the names of the directories whose ranks had exited when this one started under a new ID
        self._recovering = self._recover()
        self._due: dict[str, float] = {}  # when each task runs next
        self._recorded = time.monotonic()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._run, name="kvctrl-keeper", daemon=True)
        self._has_warned = False
        self._lacks_record = False  # A write has failed, and the directory has no identity.

    @property
    def is_persistent(self) -> bool:
        return self._chunks is not None and not self._lacks_record

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._closing.set()
        self._thread.join(CLOSE_SECONDS)
        _keepers.pop(self._disk, None)  # A program can discard its engine, and this object refers to that.
        if self._pins:
            self._pins.pins.observer = None

    def _run(self) -> None:
        while not self._closing.wait(self.step()):
            pass
        deadline = time.monotonic() + CLOSE_SECONDS / 2
        self._attempt(self._record)
        while self._disk.disk_worker.put_tasks and time.monotonic() < deadline:
            time.sleep(RECORD_SECONDS / 10)
        self._attempt(self._record)

    def step(self) -> float:
        """Runs the tasks that are due, and returns the time until the next."""
        tasks = {"record": self._record_between_writes, "tidy": self._tidy} | ({"recover": self._continue_recovery} if self.recovery else {})
        for name, task in tasks.items():
            if time.monotonic() >= self._due.get(name, 0):
                pause = self._attempt(task)
                self._due[name] = time.monotonic() + pause
        return max(min(self._due[name] for name in tasks) - time.monotonic(), 0)

    def _attempt(self, task: Callable[[], float]) -> float:
        try:
            return task()
        except Exception as error:
            if not self._has_warned:
                _logger.warning("kvctrl-lmcache: some chunks in %s may not survive a restart: %r", self._disk.path, error,
                                exc_info=not isinstance(error, OSError))
            self._has_warned = True
            return LOOK_SECONDS

    def _record_between_writes(self) -> float:
        """A burst of writes reaches the page cache at the speed of memory, unless syncs compete with it."""
        if self._disk.disk_worker.put_tasks and time.monotonic() < self._recorded + BURST_SECONDS:
            self.save_pins()
            return RECORD_SECONDS
        return self._record()

    def _record(self) -> float:
        self._recorded = time.monotonic()
        try:
            if chunks := self._chunks:
                chunks.record()
        finally:
            self.save_pins()
        return RECORD_SECONDS

    def _tidy(self) -> float:
        """The record is missing at first, and after someone has emptied local_disk."""
        if chunks := self._chunks:
            if self._lacks_record or self._read_record() != self.owner:
                self._publish()
            chunks.compact()
        return TIDY_SECONDS

    def _publish(self, **changes: object) -> None:
        with self._lock:
            self.owner = dataclasses.replace(self.owner, **changes)  # type: ignore[arg-type]
            self._due["tidy"] = 0  # It tries again after an error.
            if self._chunks:
                try:
                    _disk.with_room(self._disk, RECORD_BYTES, partial(_owners.write, self._disk.path, self.owner))
                except OSError:
                    self._lacks_record = not self._read_record().identity
                    raise
                self._lacks_record = False

    def _read_record(self) -> _owners.Owner:
        """A successor has no more use for a record that cannot be read than for one that is missing."""
        try:
            return _owners.read(self._disk.path)
        except OSError:
            return _owners.Owner()

    def _continue_recovery(self) -> float:
        pause = None
        try:
            pause = next(self._recovering, None)
        finally:
            if pause is None:
                self.recovery = ""
                if self._pins:
                    self._pins.end_restoring()
        return pause or 0

    def _recover(self) -> Iterator[float]:
        """Yields the time for which it has nothing to do."""
        earlier = _succession.with_chunks(self._disk.path)
        neighbors = _owners.survey(self._disk.path)
        if not any(each.has_exited and each.owner.instance == self.owner.instance for each in neighbors):  # Or else its ID is stable.
            self._exited_before = {each.name for each in neighbors if each.has_exited}
        while not self._origin.done():
            yield RECORD_SECONDS
        if not self._origin.result():
            _logger.warning("kvctrl-lmcache: this engine's disk cache will not survive a restart, because neither their files nor a checksum "
                            "identify its weights. Load them from a directory, or from the Hub")
            self.suspend()
            return
        with contextlib.suppress(OSError):
            self._publish(**_describe(self._engine, dataclasses.replace(self._first, origin=self._origin.result())))
        deadline = time.monotonic() + WAIT_SECONDS
        while (directories := self._find_predecessors(earlier)) is None and time.monotonic() < deadline:
            if self.adoption.is_cancelled and not self.owner.predecessors:  # It would only delete the directory that it chose.
                break
            self.recovery = WAITING
            yield LOOK_SECONDS
        self.recovery = RECOVERING
        self._explain_others()
        started = time.monotonic()
        yield from (PAUSE_SECONDS for _ in self.adoption.run(directories or []))
        for directory in directories or ():
            with contextlib.suppress(OSError):
                yield from (PAUSE_SECONDS for count, _ in enumerate(_leftovers.remove(directory)) if count % BATCH_FILES == 0)
        if directories:
            _logger.info("kvctrl-lmcache has recovered %d chunks and %d pins from %s in %.1f s, and discarded %d damaged files",
                         self.adoption.chunks, self.adoption.pins, " and ".join(directories), time.monotonic() - started, self.adoption.damaged)

    def _find_predecessors(self, earlier: set[str]) -> list[str] | None:
        """Returns the directories that this rank adopts, or None if it should look again."""
        with _succession.taking_turns(os.path.dirname(self._disk.path)) as has_turn:
            neighbors = _succession.trusted(self._disk.path)
            if not self.owner.predecessors:
                if not has_turn or (names := _succession.choose(self.owner, neighbors, earlier)) is None:
                    return None
                with contextlib.suppress(OSError):
                    self._publish(predecessors=names)
        by_name = {each.name: each for each in neighbors if each.owner.identity == self.owner.identity}
        chosen = [by_name[name] for name in self.owner.predecessors if name in by_name]
        return [each.path for each in chosen] if all(each.has_exited for each in chosen) else None

    def _explain_others(self) -> None:
        for each in _owners.survey(self._disk.path):
            if each.has_exited and each.name not in self.owner.predecessors:
                _logger.info("kvctrl-lmcache does not adopt %s, because %s", each.path, _succession.explain(self.owner, each.owner))

    def save_pins(self) -> None:
        """Also deletes the earlier runs' copies of the pins that have been released, which would return if this engine died now."""
        if self._pins is None:
            return
        with self._saving_pins:
            self._pins.save()
            released = self._pins.take_released()
            for each in self.earlier_runs(_owners.survey(self._disk.path)) if released else ():
                names = list(_saved_pins.names(each.path)) if _pins.ALL in released else released
                if [name for name in names if _saved_pins.remove(each.path, name)]:
                    _durable.sync(each.path)

    def earlier_runs(self, neighbors: list[_owners.Neighbor]) -> list[_owners.Neighbor]:
        """Returns the exited ranks that may have been this engine's, under any ID and with any weights."""
        taken = _owners.taken(neighbors, except_by=self.owner.run)
        is_choosing = self.recovery == RECOVERING and not self.owner.predecessors
        restarted = {each.owner.instance for each in neighbors if not each.has_exited}
        return [each for each in neighbors if each.has_exited and (
            each.owner.instance == self.owner.instance or each.name in self.owner.predecessors
            or (each.name not in taken and each.owner.instance not in restarted and (is_choosing or each.name in self._exited_before)))]

    def suspend(self) -> None:
        """Takes away the directory's identity. When it returns, no later chunk can be taken for the work of the first weights."""
        self.adoption.cancel()
        with self._lock:
            chunks, self._chunks = self._chunks, None
            if chunks:
                chunks.stop()
            _owners.erase(self._disk.path)
            _durable.remove(os.path.join(self._disk.path, _journal.NAME))

    def resume(self, identity: _weights.Identity) -> None:
        """Gives an empty disk its identity again, if the rank has its first weights."""
        with self._lock:
            if identity == self._first and not (self._origin.done() and not self._origin.result()):
                self._chunks = ChunkRecorder(self._disk)
                self._due["tidy"] = 0


def _describe(engine: Engine, identity: _weights.Identity) -> dict[str, object]:
    """Returns the fields of an owner that say what computes its chunks."""
    metadata = engine.metadata
    _, _, key = next(iter(engine.token_database.process_tokens([0] * engine.config.chunk_size)))
    traits = {"model path": metadata.model_name, "number of ranks": key.world_size, "rank": key.worker_id, "weights": identity.origin,
              "settings": f"{identity.settings} {identity.further_settings}", "shape of a chunk": f"{metadata.kv_shape} {key.dtype}"}
    return {"identity": _keys.shared_key(metadata, key, identity.shared).to_string(), "traits": {name: str(value) for name, value in traits.items()}}


_keepers: WeakKeyDictionary[DiskBackend, Keeper] = WeakKeyDictionary()


def disk_of(engine: Engine) -> DiskBackend | None:
    """The engine registers before it creates its caches."""
    return cast(DiskBackend, engine.storage_manager.storage_backends.get(DISK)) if engine.storage_manager else None


def of(engine: Engine) -> Keeper | None:
    return None if (disk := disk_of(engine)) is None else _keepers.get(disk)


def start(engine: Engine, run: str, identity: _weights.Identity, origin: Future[str]) -> None:
    """Call it before the engine's first request. It does no I/O."""
    if (disk := disk_of(engine)) is not None:
        _keepers[disk] = keeper = Keeper(engine, disk, run, identity, origin)
        _directories.claim_of(disk).before_release = keeper.close
        keeper.start()


def exclude(engine: Engine, keys: Iterable[Key] | None) -> None:
    """Precedes a delete of these chunks from the disk, or of all, so that an adoption cannot bring them back."""
    if (keeper := of(engine)) and keeper.recovery:
        if keys is None:
            keeper.adoption.cancel()
        else:
            keeper.adoption.exclude(keys)


def leftovers_to_clear(engine: Engine, own: str) -> Iterator[tuple[str, set[int]]]:
    """Yields the directories of exited ranks from which a command deletes files, each with the chunks that it spares there.

    Another engine's pins count as they would if it were running, and so does the directory that it has begun to adopt.
    """
    keeper, neighbors = of(engine), _owners.survey(own)
    taken = _owners.taken(neighbors, except_by=keeper.owner.run if keeper else "")
    earlier_runs = keeper.earlier_runs(neighbors) if keeper else [each for each in neighbors if each.name not in taken]
    for each in (each for each in neighbors if each.has_exited):
        if not each.owner.identity or each in earlier_runs:
            yield each.path, set()
        elif each.name not in taken:
            yield each.path, _saved_pins.pinned_chunks(each.path)
