"""Gives each rank a directory of its own in local_disk.

Engines give their files the same names whatever their weights, so in a shared directory, they would load and evict each other's.
A directory is used only once. See _restarts for what becomes of it after its rank has exited.
"""

import contextlib
import errno
import logging
import os
import shutil
import threading
import time
import uuid
from collections.abc import Callable
from weakref import WeakKeyDictionary

from .._lmcache import DiskBackend
from .._restarts import _setting
from .._restarts._leftovers import Room, disown, sweep
from . import _locks
from ._failed_writes import FailedWrites

SWEEP_SECONDS = 60.0  # In a rolling update, the old engine exits after the new one has started.
START_SECONDS = 600.0  # for the engines on a machine to identify their weights
RENEW_SECONDS = 60.0
NO_ROOM = errno.ENOSPC, errno.EDQUOT
DIRECTORY_BYTES = 1 << 20  # the room that is freed for a new directory

_logger = logging.getLogger(__package__)


class Claim:
    """A rank's hold on its directory. Two threads serve it until it is released, because deleting many files can outlast a lease."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.room = Room(path)
        self.evicts_again = 0.0  # the time from which a full volume makes the rank evict
        self.eviction_pause = 0.0  # the length of the last pause, unless an eviction has helped since then
        self.failed_writes = FailedWrites(os.path.dirname(path))
        self.before_release: Callable[[], None] = lambda: None
        self.is_released = threading.Event()
        self._lock: int | None = None

    def take(self) -> None:
        """Creates the directory. If several threads try at once, all but one fail."""
        try:
            lock = lock_new(self.path)
        except OSError as error:  # The files of earlier runs may have filled the volume.
            if error.errno not in NO_ROOM or not self.room.free(DIRECTORY_BYTES):
                raise
            lock = lock_new(self.path)
        self._lock, old = lock, self._lock
        _close(old)

    def release(self) -> None:
        before_release, self.before_release = self.before_release, lambda: None
        before_release()
        if self._lock is not None and not self.is_released.is_set():
            with contextlib.suppress(OSError):
                _locks.end(self._lock)
        self.is_released.set()

    def keep(self, forget_chunks: Callable[[], None]) -> None:
        while not self.is_released.wait(RENEW_SECONDS):
            with contextlib.suppress(OSError):
                try:
                    _locks.renew(self.path)
                except FileNotFoundError:
                    if not os.path.exists(self.path):  # Someone has emptied local_disk, or the rank was frozen for longer than its lease.
                        forget_chunks()
                        self.take()
        _close(self._lock)

    def sweep_others(self, needs_room: bool) -> None:
        started = time.monotonic()
        if needs_room:
            sweep(self.path, True)
        while not self.is_released.wait(SWEEP_SECONDS):
            sweep(self.path, time.monotonic() - started < START_SECONDS)


_claims: WeakKeyDictionary[DiskBackend, Claim] = WeakKeyDictionary()


def create_disk(forget: Callable[[DiskBackend], None], original: Callable[..., None], disk: DiskBackend, *args: object, **kwargs: object) -> None:
    """It calls forget if the rank loses its directory."""
    original(disk, *args, **kwargs)
    root, claim = disk.path, Claim(new_path(disk.path))
    try:
        claim.take()
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
        _logger.warning("kvctrl-lmcache: %s is full, so this rank stores nothing there until it has room", root)
    disk.path, _claims[disk] = claim.path, claim
    if not _setting.is_enabled():
        disown(claim.path, disk.instance_id)
    needs_room = shutil.disk_usage(root).free < disk.max_cache_size
    threading.Thread(target=claim.keep, args=(lambda: forget(disk),), name="kvctrl-disk", daemon=True).start()
    threading.Thread(target=claim.sweep_others, args=(needs_room,), name="kvctrl-disk", daemon=True).start()


def claim_of(disk: DiskBackend) -> Claim:
    return _claims[disk]


def close_disk(original: Callable[..., None], disk: DiskBackend) -> None:
    _claims[disk].before_release()  # It may still send events.
    original(disk)
    release(disk)


def release(disk: DiskBackend) -> None:
    _claims[disk].release()


def restore(disk: DiskBackend) -> None:
    """Creates the rank's directory if someone has emptied local_disk, or if that was full at the start."""
    if not _claims[disk].is_released.is_set() and not os.path.exists(disk.path):
        _claims[disk].take()


def new_path(root: str) -> str:
    return os.path.join(root, f"kvctrl-{uuid.uuid4().hex}")


def lock_new(path: str) -> int | None:
    """Creates a directory, and returns the descriptor of its lock. It gets its name only once it is locked, so no sweep can come between."""
    os.mkdir(draft := new_path(os.path.dirname(path)) + ".new")
    lock = None
    try:
        try:
            lock = _locks.acquire(draft)
        except OSError as error:
            if error.errno in NO_ROOM:
                raise
            _logger.warning("kvctrl-lmcache cannot lock %s, so you must delete it after this engine has exited: %s", path, error)
        os.rename(draft, path)
    except OSError:
        _close(lock)
        shutil.rmtree(draft)
        raise
    return lock


def _close(lock: int | None) -> None:
    if lock is not None:
        os.close(lock)
