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

from .._lmcache import DiskBackend

NAME = re.compile(r"kvctrl-[0-9a-f]{32}")
LOCK = "lock"
SWEEP_SECONDS = 60.0  # In a rolling update, the old engine exits after the new one has started.

_logger = logging.getLogger(__package__)


def create_disk(original: Callable[..., None], disk: DiskBackend, *args: object, **kwargs: object) -> None:
    original(disk, *args, **kwargs)
    root = disk.path
    try:
        disk.path, lock = claim(root)
    except OSError:  # The files of earlier runs may have filled the disk.
        sweep(root)
        disk.path, lock = claim(root)
    disk.kvctrl_is_closed = threading.Event()
    needs_room = shutil.disk_usage(root).free < disk.max_cache_size
    threading.Thread(target=_keep, args=(root, lock, needs_room, disk.kvctrl_is_closed), name="kvctrl-disk", daemon=True).start()


def close_disk(original: Callable[..., None], disk: DiskBackend) -> None:
    original(disk)
    disk.kvctrl_is_closed.set()


def claim(root: str) -> tuple[str, int]:
    """Returns a new directory, and the descriptor of its lock. It gets its name only once it is locked, so no sweep can come between."""
    path = os.path.join(root, f"kvctrl-{uuid.uuid4().hex}")
    os.mkdir(f"{path}.new")
    lock = os.open(os.path.join(f"{path}.new", LOCK), os.O_RDWR | os.O_CREAT, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
    except OSError as error:
        _logger.warning("kvctrl-lmcache cannot lock %s, so you must delete it after this engine has exited: %s", path, error)
        os.remove(os.path.join(f"{path}.new", LOCK))
    os.rename(f"{path}.new", path)
    return path, lock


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


def _keep(root: str, lock: int, needs_room: bool, is_closed: threading.Event) -> None:
    """The thread ends when the disk is closed. Deleting many files can take minutes, for which the start should not wait."""
    if needs_room:
        sweep(root)
    while not is_closed.wait(SWEEP_SECONDS):
        sweep(root)
    os.close(lock)
