"""Writes down what a running rank's disk holds: its chunks, once they are durable, and its pins."""

import logging
import os
import threading
import time
from functools import partial
from itertools import islice
from typing import Any

from .._cache import _disk, _pins
from .._lmcache import DiskBackend, Key
from .._sharing import _labels
from . import _durable, _journal, _saved_pins

BATCH_FILES = 64  # how many files are synced before the journal is written
RECORD_BYTES = 16 << 10  # the room that a small write asks for on a full volume

_logger = logging.getLogger(__package__)


class ChunkRecorder:
    """The disk reports its changes under its lock, and does no more than note them. Only the keeper's thread does the rest."""

    def __init__(self, disk: DiskBackend) -> None:
        self.journal = _journal.Journal(disk.path)
        self.lock = threading.Lock()  # It guards the journal's file.
        self._disk = disk
        self._changes: dict[int, tuple[Key, Any, bool] | None] = {}  # the key, the file and whether it is new, in the order of use
        self._is_stopped = False
        # Only new chunks are worth an eviction. Otherwise, an idle rank could evict in order to record its evictions.
        self._has_new_lines = self._has_new_chunks = False  # since the last write, and since the last rewrite
        with disk.disk_lock:
            disk.dict.observer = self

    def added(self, key: Key, copy: object) -> None:
        self._changes.pop(key.chunk_hash, None)
        self._changes[key.chunk_hash] = key, copy, True

    def used(self, key: Key, copy: object) -> None:
        self._changes[key.chunk_hash] = self._changes.pop(key.chunk_hash, None) or (key, copy, False)

    def removed(self, key: Key) -> None:
        self._changes[key.chunk_hash] = None

    def adopted(self, key: Key, entry: str) -> None:
        """Follows the listing of a file that is durable already. The caller holds the disk's lock."""
        if key in self._disk.dict:
            self._changes.pop(key.chunk_hash, None)
            self.journal.adopt(key.chunk_hash, entry)
            self._has_new_lines = self._has_new_chunks = True

    def stop(self) -> None:
        """When it returns, the journal's file is no longer written."""
        with self._disk.disk_lock:
            self._disk.dict.observer = None
        with self.lock:
            self._is_stopped = True

    def record(self) -> None:
        with self._disk.disk_lock:
            changes, self._changes = iter(self._changes.items()), {}
        errors = []
        while not self._is_stopped and (batch := list(islice(changes, BATCH_FILES))):
            for chunk, change in batch:
                if change and not change[2]:
                    self.journal.use(chunk)
                elif change and (entry := self._sync(*change[:2])):
                    self.journal.add(chunk, entry.encode())
                    self._has_new_lines = self._has_new_chunks = True
                else:
                    self.journal.remove(chunk)
            try:
                self.write()
            except OSError as error:
                errors.append(error)
        if errors:
            raise errors[0]

    def write(self) -> None:
        with self.lock:
            try:
                if not self._is_stopped:
                    size, self._has_new_lines = RECORD_BYTES if self._has_new_lines else 0, False
                    _disk.with_room(self._disk, size, self.journal.write)
            finally:
                self.journal.give_up()

    def compact(self) -> None:
        with self.lock:
            if not self._is_stopped and self.journal.needs_rewrite():
                size, self._has_new_chunks = self.journal.size() if self._has_new_chunks else 0, False
                _disk.with_room(self._disk, size, self.journal.rewrite)

    def _sync(self, key: Key, file: Any) -> _journal.Entry | None:
        """Returns None for a chunk that is in doubt, or that its hash and its tensors do not describe fully."""
        if key.tags or file.cached_positions is not None or not (path := file.path):
            return None
        try:
            fingerprint = _durable.fingerprint(path, must_sync=True)
        except OSError:
            return None
        with self._disk.disk_lock:
            if self._disk.dict.get(key) is not file:  # The path may lead to a successor that is only half written.
                return None
        return _journal.Entry(os.path.basename(path), file.size, _journal.layout_of(file), _labels.adapters_of([key]), fingerprint)


class PinRecorder:
    """The pins report their changes under their lock. Commands and the keeper's thread then save them."""

    def __init__(self, disk: DiskBackend, pins: _pins.Pins) -> None:
        self.pins, self._disk = pins, disk
        self._changed: set[str] = set()
        self._ended: set[str] = set()  # Their files must go, even if their prompts have new pins.
        self._released: set[str] = set()  # since the last call of take_released
        self._barred: set[str] | None = set()  # since the start, for as long as earlier pins can come back
        self._saving = threading.Lock()
        pins.observer = self

    def changed(self, name: str) -> None:
        self._changed.add(name)

    def ended(self, name: str) -> None:
        self._ended.add(name)

    def released(self, name: str) -> None:
        self._released.add(name)
        if (barred := self._barred) is not None:
            barred.add(name)

    def may_restore(self, name: str) -> bool:
        return self._barred is not None and self._barred.isdisjoint((name, _pins.ALL))

    def end_restoring(self) -> None:
        self._barred = None

    def take_released(self) -> set[str]:
        with self.pins.lock:
            released, self._released = self._released, set()
        return released

    def save(self) -> None:
        """A pin that cannot be saved survives as it was last saved. It raises an error only if a pin that has ended may come back."""
        with self._saving:
            with self.pins.lock:
                names, ended, self._changed, self._ended = self._changed, self._ended, set(), set()
            try:
                for name in names:
                    self._save(name, name in ended)
                if names:
                    _durable.sync(self._disk.path)
            except OSError:
                with self.pins.lock:
                    self._changed |= names
                    self._ended |= ended
                raise

    def _save(self, name: str, has_ended: bool) -> None:
        if pin := self.pins.get(name):
            saved = _saved_pins.SavedPin(pin.command_id, pin.length, pin.created, None if pin.ttl is None else time.time() + pin.ttl,
                                         [(length, key.chunk_hash) for length, key in pin.chunks])
            try:
                return _disk.with_room(self._disk, RECORD_BYTES, partial(_saved_pins.write, self._disk.path, name, saved))
            except OSError as error:
                _logger.warning("kvctrl-lmcache: a pin may not survive a restart, because it was not saved: %s", error)
                if not has_ended:
                    return
        _saved_pins.remove(self._disk.path, name)
