"""Deletes the directories of exited ranks: at once if no rank can adopt them, and otherwise after a while, or bit by bit for their room."""

import contextlib
import logging
import os
import shutil
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from .._cache import _locks
from . import _journal, _owners, _saved_pins

KEEP_SECONDS = 3600.0  # how long a restart may take
MARK = "abandoned"  # The time counts from this file's creation, so that it does not run out while a whole machine is down.
LOW_SHARE = 0.2  # of a volume. The kubelet begins to evict pods when 10 or 15% are free.
CHECK_SECONDS = 1.0
PAUSE_SECONDS = 0.001  # between two slices of a journal, for the model's thread

_logger = logging.getLogger(__package__)


def sweep(own: str, is_starting: bool = False) -> None:
    """A rank that is starting leaves all that can be adopted, because the machine may have been down since they were marked."""
    now = _locks.renew_or_guess(own)
    for each in _owners.survey(own):
        with contextlib.suppress(OSError):  # It belongs to another user, or another rank has been faster.
            if each.has_exited and (not each.owner.identity or (_is_overdue(each.path, now) and not is_starting)):
                for _ in remove(each.path):
                    pass
                _logger.info("kvctrl-lmcache has deleted %s, because %s", each.path,
                             "no engine has adopted it in time" if each.owner.identity else _owners.UNIDENTIFIED)


def disown(own: str, instance: str) -> None:
    """Makes sure that no rank adopts the directories of an engine's earlier runs."""
    for each in _owners.survey(own):
        if each.has_exited and each.owner.instance == instance:
            with contextlib.suppress(OSError):
                _owners.erase(each.path)


def postpone(directory: str) -> None:
    """Restarts the time after which a sweep deletes a directory."""
    Path(directory, MARK).unlink(missing_ok=True)


def _is_overdue(directory: str, now: float) -> bool:
    mark = Path(directory, MARK)
    if not mark.exists():
        mark.touch()
    return abs(now - mark.stat().st_mtime) > KEEP_SECONDS  # The clock may have been set back.


def remove(directory: str) -> Iterator[None]:
    """Deletes a directory, and yields after each file. The lock goes last, so that another rank can finish the job."""
    _owners.erase(directory)
    with os.scandir(directory) as files:
        for file in files:
            if file.name != _locks.NAME and not file.is_dir(follow_symlinks=False):
                with contextlib.suppress(FileNotFoundError):
                    os.remove(file.path)
                yield
    shutil.rmtree(directory)


class Room:
    """Takes the room that a running rank needs from the exited ones. Any thread may call its methods."""

    def __init__(self, own: str) -> None:
        self._own = own
        self._lock = threading.Lock()
        self._files: Iterator[str] = iter(())
        self._listed = self._checked = -CHECK_SECONDS
        self._growth = 0

    def free(self, size: int) -> int:
        """Deletes files of about this size, and returns the bytes that it has freed."""
        freed = 0
        with self._lock:
            while freed < size and (path := self._next_file()):
                with contextlib.suppress(OSError):
                    length = os.path.getsize(path)
                    os.remove(path)
                    freed += length
        return freed

    def grow(self, size: int, limit: int) -> None:
        """Precedes a write that enlarges a cache with this limit. On a volume that is getting full, it frees as much."""
        self._growth += size
        if time.monotonic() - self._checked < CHECK_SECONDS:
            return
        self._checked, growth, self._growth = time.monotonic(), self._growth, 0
        with contextlib.suppress(OSError):
            volume = shutil.disk_usage(os.path.dirname(self._own))
            if volume.free < min(LOW_SHARE * volume.total, limit):
                self.free(growth)

    def _next_file(self) -> str | None:
        if path := next(self._files, None):
            return path
        if time.monotonic() - self._listed < CHECK_SECONDS:
            return None
        self._listed, self._files = time.monotonic(), _spare_files(self._own)
        return next(self._files, None)


def _spare_files(own: str) -> Iterator[str]:
    """Yields the chunk files of exited ranks, those that matter least first. Losing random ones would spoil every long prompt."""
    neighbors = _owners.survey(own)
    taken = _owners.taken(neighbors)
    exited = [each for each in reversed(neighbors) if each.has_exited]
    for each in sorted(exited, key=lambda each: (bool(each.owner.identity), each.name in taken)):
        with contextlib.suppress(OSError):
            names = {name for name in os.listdir(each.path) if name.endswith(".pt")}
            if not names or not os.access(each.path, os.W_OK):
                continue
            entries, pinned = _journal.Entries(), _saved_pins.pinned_chunks(each.path)
            for _ in _journal.replay(each.path, entries):
                time.sleep(PAUSE_SECONDS)
            yield from (os.path.join(each.path, name) for name in names if _hash_in(name) not in entries)
            for is_pinned in False, True:
                listed = (_journal.decode(text) for chunk, text in entries.items() if (chunk in pinned) is is_pinned)
                yield from (os.path.join(each.path, entry.name) for entry in listed if entry and entry.name in names)


def _hash_in(name: str) -> int | None:
    try:
        return int(name.split("@")[3], 16)
    except (IndexError, ValueError):
        return None
