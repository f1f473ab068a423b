"""Gives each rank a directory of its own in local_disk, and deletes those of the ranks that have exited.

Engines give their files the same names whatever their weights, so in a shared directory, they would load and evict each other's.
LMCache never reads the files of an earlier run, so a directory is used only once.
"""

import contextlib
import errno
import logging
import os
import re
import shutil
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from weakref import WeakKeyDictionary

from .._lmcache import DiskBackend
from . import _locks

NAME = re.compile(r"kvctrl-[0-9a-f]{32}")
SWEEP_SECONDS = 60.0  # In a rolling update, the old engine exits after the new one has started.
RENEW_SECONDS = 60.0
NO_ROOM = errno.ENOSPC, errno.EDQUOT

_logger = logging.getLogger(__package__)


class _Claim:
    """A rank's hold on its directory. Two threads serve it until it is released, because deleting many files can outlast a lease."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.is_released = threading.Event()
        self._lock: int | None = None

    def take(self) -> None:
        """Creates the directory. If several threads try at once, all but one fail."""
        self._lock, old = lock_new(self.path), self._lock
        _close(old)

    def release(self) -> None:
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
        if needs_room:
            sweep(self.path)
        while not self.is_released.wait(SWEEP_SECONDS):
            sweep(self.path)


_claims: WeakKeyDictionary[DiskBackend, _Claim] = WeakKeyDictionary()


def create_disk(forget: Callable[[DiskBackend], None], original: Callable[..., None], disk: DiskBackend, *args: object, **kwargs: object) -> None:
    """It calls forget if the rank loses its directory."""
    original(disk, *args, **kwargs)
    root, claim = disk.path, _Claim(new_path(disk.path))
    if not _finds_room(claim):  # The files of earlier runs may have filled the disk.
        sweep(claim.path)
        if not _finds_room(claim):
            _logger.warning("kvctrl-lmcache: %s is full, so this rank stores nothing there until it has room", root)
    disk.path, _claims[disk] = claim.path, claim
    needs_room = shutil.disk_usage(root).free < disk.max_cache_size
    threading.Thread(target=claim.keep, args=(lambda: forget(disk),), name="kvctrl-disk", daemon=True).start()
    threading.Thread(target=claim.sweep_others, args=(needs_room,), name="kvctrl-disk", daemon=True).start()


def _finds_room(claim: _Claim) -> bool:
    try:
        claim.take()
    except OSError as error:
        if error.errno not in NO_ROOM:
            raise
        return False
    return True


def close_disk(original: Callable[..., None], disk: DiskBackend) -> None:
    original(disk)
    release(disk)


def release(disk: DiskBackend) -> None:
    _claims[disk].release()


def restore(disk: DiskBackend) -> None:
    """Creates the rank's directory if someone has emptied local_disk, or if that was full at the start."""
    if not _claims[disk].is_released.is_set() and not os.path.exists(disk.path):
        with contextlib.suppress(OSError):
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


def abandoned(own: str) -> Iterator[str]:
    """Yields the directories beside a rank's own whose ranks have exited."""
    root = os.path.dirname(own)
    try:
        now = _locks.renew(own)
    except OSError:
        now = time.time()
    try:
        names = os.listdir(root)
    except OSError:
        return
    for name in filter(NAME.fullmatch, names):
        if (directory := os.path.join(root, name)) != own and _locks.has_exited(directory, now):
            yield directory


def sweep(own: str) -> None:
    """Deletes a lock last, so that another rank can finish a sweep that has been cut short."""
    for directory in abandoned(own):
        with contextlib.suppress(OSError):  # It belongs to another user, or another rank has been faster.
            for name in set(os.listdir(directory)) - {_locks.NAME}:
                with contextlib.suppress(FileNotFoundError):
                    os.remove(os.path.join(directory, name))
            shutil.rmtree(directory)
