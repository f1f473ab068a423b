"""Finds and deletes the files of chunks. LMCache lists only those that it has written since its start, and ignores the others."""

import contextlib
import os
import re
from collections.abc import Iterable, Iterator

from .._lmcache import DiskBackend, Key
from . import _disk, _trash

# The model, the number of ranks, the rank, the hash, the data type, and optionally a layer and tags.
NAME = re.compile(r".+@\d+@(?P<rank>\d+)@(?P<hash>-?[0-9a-f]+)@(half|double|bool|(b?float|u?int|fp8)(\d+|_e\dm\d\w*)?)(@\d+)?(@[^@]+%[^@]*)*\.pt")

Leftovers = Iterable[tuple[str, set[int]]]  # the directories of exited ranks, each with the hashes of the chunks that must stay


def paths_to_clear(directory: str, leftovers: Leftovers, rank: int) -> Iterator[str]:
    """Yields the chunk files in a rank's directory, and those of earlier runs, for any model.

    An engine without the plugin leaves the files of all its ranks in local_disk itself, perhaps among a user's own.
    """
    yield from _chunk_files(directory)
    for leftover, spared in leftovers:
        yield from (path for path in _chunk_files(leftover) if hash_of(path) not in spared)
    yield from _chunk_files(os.path.dirname(directory), rank)


def earlier_paths(leftovers: Leftovers, keys: Iterable[Key]) -> Iterator[str]:
    """Yields the files that ranks which have exited have left of these chunks. Their names also depend on the settings of those runs."""
    hashes = {key.chunk_hash for key in keys}
    for leftover, spared in leftovers:
        wanted = hashes - spared
        yield from (path for path in _chunk_files(leftover) if hash_of(path) in wanted)


def hash_of(path: str) -> int | None:
    match = NAME.fullmatch(os.path.basename(path))
    return int(match["hash"], 16) if match else None


def _chunk_files(directory: str, rank: int | None = None) -> Iterator[str]:
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as entries:
        for entry in entries:
            if (match := NAME.fullmatch(entry.name)) and rank in (None, int(match["rank"])) and entry.is_file(follow_symlinks=False):
                yield entry.path


def find_unlisted(disk: DiskBackend, paths: Iterable[str]) -> dict[str, int]:
    """Returns the modification times of those files that exist, but that the disk neither lists nor is writing."""
    times = {}
    for path in paths:
        try:
            times[path] = os.stat(path).st_mtime_ns
        except FileNotFoundError:
            pass
        except OSError:  # The attempt to delete it reports the error.
            times[path] = 0
    if not times:
        return times
    listed = set(map(disk._key_to_path, disk.disk_worker.put_tasks.copy()))  # A chunk leaves this list only after it has been added to the other.
    with disk.disk_lock:
        files = list(disk.dict.values())
    listed.update(file.path for file in files)
    return {path: modified for path, modified in times.items() if path not in listed}


def delete_chunk(disk: DiskBackend, key: Key) -> int:
    """Removes a chunk unless it is held, and returns the number of its tokens, or 0. Raises OSError if its file remains."""
    with _trash.deleting(path := disk._key_to_path(key)):
        with disk.disk_lock:
            file = disk.dict.get(key)
            if file is None or file.is_pinned:
                return 0
            _disk.forget_locked(disk, key)
        with contextlib.suppress(FileNotFoundError):
            os.remove(path)
    shape = file.shape[0] if isinstance(file.shape, list) else file.shape  # LMCache 0.6.0 records one for each group of layers.
    return int(shape[file.fmt.token_dim()])


def delete_unlisted(disk: DiskBackend, path: str, modified: int) -> bool:
    """Deletes a file that the disk did not list when it was found, unless its chunk has been stored again since then."""
    with _trash.deleting(path), contextlib.suppress(FileNotFoundError):
        if path not in map(disk._key_to_path, disk.disk_worker.put_tasks.copy()) and os.stat(path).st_mtime_ns == modified:
            os.remove(path)
            return True
    return False
