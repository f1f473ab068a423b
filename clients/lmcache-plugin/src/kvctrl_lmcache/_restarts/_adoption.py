"""Moves an exited rank's chunks and pins to a running one. A file is renamed, so whatever else happens, it has one owner."""

import contextlib
import dataclasses
import os
import threading
import time
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import islice

from .._cache import _disk, _pins, _trash
from .._lmcache import DiskBackend, Engine, Key
from .._sharing import _labels, _weights
from . import _durable, _journal, _leftovers, _saved_pins
from ._recorder import ChunkRecorder, PinRecorder

BATCH_FILES = 64  # how many files it handles before it yields

Offer = tuple[str, int, str]  # a directory, a chunk's hash and its entry


class Adoption:
    """The keeper's thread runs it, and other threads tell it what has been deleted since the rank started."""

    def __init__(self, engine: Engine, disk: DiskBackend, chunks: ChunkRecorder, pins: PinRecorder | None) -> None:
        self.chunks = self.pins = self.damaged = 0  # how many have come back, and how many files have failed their check
        self.is_cancelled = False
        self._engine, self._disk, self._chunk_recorder, self._pin_recorder = engine, disk, chunks, pins
        self._weights = _weights.of(engine.storage_manager.local_cpu_backend)
        self._deleted: set[int] = set()
        self._lock = threading.Lock()  # It is held while a chunk changes hands.

    def exclude(self, keys: Iterable[Key]) -> None:
        """When it returns, each of these chunks is in the disk's list already, or will never be adopted."""
        with self._lock:
            self._deleted.update(key.chunk_hash for key in keys)

    def cancel(self) -> None:
        """Is like exclude, for all chunks."""
        with self._lock:
            self.is_cancelled = True

    def run(self, directories: list[str]) -> Iterator[None]:
        """Adopts the pinned chunks, and then the others, the most recently used first. It yields after each batch."""
        journals = {directory: _journal.Entries() for directory in directories}
        for directory, entries in journals.items():
            with contextlib.suppress(OSError):
                _leftovers.postpone(directory)
            yield from _journal.replay(directory, entries)
        for directory in directories:
            for name in list(_saved_pins.names(directory)) if self._pin_recorder else ():
                yield from self._restore_pin(directory, name, journals)
        for directory, entries in journals.items():
            while entries and not self.is_cancelled:
                yield from self._adopt([(directory, *entries.popitem()) for _ in range(min(BATCH_FILES, len(entries)))], is_pinned=False)
        with contextlib.suppress(OSError):
            _durable.sync(self._chunk_recorder.journal.path)  # The old journals are about to be deleted.

    def _restore_pin(self, directory: str, name: str, journals: dict[str, _journal.Entries]) -> Iterator[None]:
        recorder, saved = self._pin_recorder, _saved_pins.read(directory, name)
        if recorder is None or saved is None or not recorder.may_restore(name):
            return
        offers = ((source, chunk, entries.pop(chunk)) for _, chunk in saved.chunks for source, entries in journals.items() if chunk in entries)
        while batch := list(islice(offers, BATCH_FILES)):
            yield from self._adopt(batch, is_pinned=True)
        ttl = None if saved.expires is None else saved.expires - time.time()
        pin = _pins.Description(saved.command_id, saved.length, saved.created, ttl, [(end, self._key(chunk)) for end, chunk in saved.chunks])
        with self._lock:
            self.pins += not self.is_cancelled and _pins.restore(self._engine, name, pin, lambda: recorder.may_restore(name))
        with contextlib.suppress(OSError):
            recorder.save()
        _saved_pins.remove(directory, name)
        yield

    def _adopt(self, offers: list[Offer], is_pinned: bool) -> Iterator[None]:
        self._chunk_recorder.journal.announce((chunk, entry) for _, chunk, entry in offers)
        with contextlib.suppress(OSError):  # The chunks are still of use to this run.
            self._chunk_recorder.write()
        for offer in offers:
            while not self._try(*offer, is_pinned):
                yield
        if (sender := self._disk.batched_msg_sender) is not None:
            sender.flush()  # It would collect events for as long as they keep coming.
        yield

    def _try(self, directory: str, chunk: int, text: str, is_pinned: bool) -> bool:
        """Adopts a chunk or passes it over. It returns False while the rank is replacing an adapter."""
        entry, key = _journal.decode(text), self._key(chunk)
        with self._lock, contextlib.ExitStack() as stack:
            if entry is None or self.is_cancelled or chunk in self._deleted:
                return True
            if entry.adapters:
                identity = dataclasses.replace(self._weights.identity, adapters=entry.adapters)
                if self._weights.identity.differs_from(identity) or _labels.adapters_of([key]) not in ({}, entry.adapters):
                    return True
                _labels.assign(key, entry.adapters)  # From now on, an adapter with other files removes the chunk.
                try:
                    stack.enter_context(self._weights.accepting(identity))
                except RuntimeError as refusal:
                    return isinstance(refusal, _weights.Incompatible)
            _disk.adopt(self._disk, key, entry.size, is_pinned, partial(self._move, directory, key, entry, text, is_pinned))
        return True

    def _move(self, directory: str, key: Key, entry: _journal.Entry, text: str, is_pinned: bool) -> bool:
        """Checks the file only once it is out of the reach of its former owner, which may not have stopped writing yet."""
        disk = self._disk
        if os.path.basename(path := disk._key_to_path(key)) != entry.name:
            return False
        try:
            shape, dtype, fmt, size = _journal.parse_layout(entry.layout)
        except (ValueError, KeyError, AttributeError):  # Another release of LMCache or PyTorch has written it.
            return False
        _trash.make_way(path)
        try:
            os.rename(os.path.join(directory, entry.name), path)
        except OSError:
            return False
        try:
            is_whole = _durable.fingerprint(path) == entry.fingerprint and entry.fingerprint[0] >= size
        except OSError:
            is_whole = False
        if not is_whole:
            self.damaged += 1
            _trash.add(path)
            return False
        disk.insert_key(key, entry.size, shape, dtype, fmt)
        with disk.disk_lock:
            if not is_pinned:  # A pinned one must stay until its pin has been restored.
                disk.dict.demote(key)
            self._chunk_recorder.adopted(key, text)
        self.chunks += 1
        return True

    def _key(self, chunk: int) -> Key:
        return self._engine.token_database._make_key_by_hash(chunk)
