"""Deletes the files of evicted chunks in the background. A large one takes milliseconds, and a network volume can take forever."""

import contextlib
import functools
import os
import queue
import threading
from collections.abc import Iterator

_queue: queue.SimpleQueue[str] = queue.SimpleQueue()
_doomed: set[str] = set()  # A path leaves it only after its deletion.
_deleting = threading.Lock()


def add(path: str) -> None:
    """Returns at once. The disk must no longer list the file."""
    _start()
    _doomed.add(path)
    _queue.put(path)


def make_way(path: str) -> None:
    """Call it before writing a file, which the deletion of its predecessor could otherwise hit.

    It also deletes another file that is waiting, so that writes cannot outrun the deletions, and overfill the disk.
    """
    if path in _doomed:
        _delete(path)
    with contextlib.suppress(queue.Empty):
        _delete(_queue.get_nowait())


@contextlib.contextmanager
def deleting(path: str) -> Iterator[None]:
    """Lets the caller delete a file itself, without the lock that lookups need. No write of that file begins until the block ends."""
    with _deleting:
        _doomed.add(path)
        try:
            yield
        finally:
            _doomed.remove(path)


def _delete(path: str) -> None:
    with _deleting:
        if path in _doomed:
            with contextlib.suppress(OSError):  # A clear finds the file, and reports the error.
                os.remove(path)
            _doomed.remove(path)


@functools.cache
def _start() -> None:
    """The thread runs until the process exits."""
    def run() -> None:
        while True:
            _delete(_queue.get())

    threading.Thread(target=run, name="kvctrl-trash", daemon=True).start()
