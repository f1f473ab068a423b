"""Gives each rank a directory of its own in local_disk, and deletes those of the ranks that have exited.

Engines give their files the same names whatever their weights, so in a shared directory, they would load and evict each other's.
LMCache never reads the files of an earlier run, so a directory is used only once. Its rank holds a lock in it until it exits.
"""

import contextlib
import fcntl
import logging
import os
import re
import shutil
import threading
import uuid
from collections.abc import Callable, Iterator
from weakref import WeakKeyDictionary

from .._lmcache import DiskBackend

NAME = re.compile(r"kvctrl-[0-9a-f]{32}")
LOCK = "lock"
SWEEP_SECONDS = 60.0  # In a rolling update, the old engine exits after the new one has started.

_logger = logging.getLogger(__package__)


class _Claim:
    """A rank's hold on its directory."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.is_released = threading.Event()
        self._lock = lock_new(path)

    def renew(self) -> None:
        """If several threads try at once, all but one fail."""
        self._lock, old = lock_new(self.path), self._lock
        os.close(old)

    def keep(self, needs_room: bool) -> None:
        """Runs in a thread until the claim is released. Deleting many files can take minutes, for which the start should not wait."""
        if needs_room:
            sweep(os.path.dirname(self.path))
        while not self.is_released.wait(SWEEP_SECONDS):
            sweep(os.path.dirname(self.path))
        os.close(self._lock)


_claims: WeakKeyDictionary[DiskBackend, _Claim] = WeakKeyDictionary()


def create_disk(original: Callable[..., None], disk: DiskBackend, *args: object, **kwargs: object) -> None:
    original(disk, *args, **kwargs)
    root = disk.path
    try:
        claim = _Claim(new_path(root))
    except OSError:  # The files of earlier runs may have filled the disk.
        sweep(root)
        claim = _Claim(new_path(root))
    disk.path, _claims[disk] = claim.path, claim
    needs_room = shutil.disk_usage(root).free < disk.max_cache_size
    threading.Thread(target=claim.keep, args=(needs_room,), name="kvctrl-disk", daemon=True).start()


def close_disk(original: Callable[..., None], disk: DiskBackend) -> None:
    original(disk)
    _claims[disk].is_released.set()


def restore(disk: DiskBackend) -> None:
    """Creates the rank's directory again if someone has emptied local_disk."""
    if not os.path.exists(disk.path):
        with contextlib.suppress(OSError):
            _claims[disk].renew()


def new_path(root: str) -> str:
    return os.path.join(root, f"kvctrl-{uuid.uuid4().hex}")


def lock_new(path: str) -> int:
    """Creates a directory, and returns the descriptor of its lock. It gets its name only once it is locked, so no sweep can come between."""
    os.mkdir(draft := new_path(os.path.dirname(path)) + ".new")
    lock = os.open(os.path.join(draft, LOCK), os.O_RDWR | os.O_CREAT, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
    except OSError as error:
        _logger.warning("kvctrl-lmcache cannot lock %s, so you must delete it after this engine has exited: %s", path, error)
        os.remove(os.path.join(draft, LOCK))
    try:
        os.rename(draft, path)
    except OSError:
        os.close(lock)
        shutil.rmtree(draft)
        raise
    return lock


def abandoned(root: str) -> Iterator[str]:
    """Yields the directories whose ranks have exited."""
    try:
        names = os.listdir(root)
    except OSError:
        return
    for name in filter(NAME.fullmatch, names):
        try:
            with open(os.path.join(root, name, LOCK), "rb") as lock:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            continue
        yield os.path.join(root, name)


def sweep(root: str) -> None:
    """Deletes a lock last, so that another rank can finish a sweep that has been cut short."""
    for directory in abandoned(root):
        with contextlib.suppress(OSError):  # It belongs to another user, or another rank has been faster.
            for name in set(os.listdir(directory)) - {LOCK}:
                with contextlib.suppress(FileNotFoundError):
                    os.remove(os.path.join(directory, name))
            shutil.rmtree(directory)
