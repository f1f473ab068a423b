"""The clears that LMCache lacks: of one prompt, and of a disk. Unlike a reset, they keep the chunks that are pinned.

They run on the worker's event loop. Deleting thousands of files can take minutes, so a clear regularly lets the loop send its
heartbeats and events, and it stops at a time limit.
"""

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, islice
from typing import cast

from .._lmcache import CPU, DISK, CPUBackend, DiskBackend, Engine, Key, Tokens
from .._restarts import _durable, _keeper
from . import _cpu, _files, _pins

TURN_SECONDS = 0.01  # how long a clear may keep the loop to itself
BATCH_FILES = 1000  # how many files it examines before it deletes them


async def clear_prompt(engine: Engine, prompt: Tokens, location: str, seconds: float) -> int:
    """Removes a prompt's chunks from one location, and returns the number of their tokens. A chunk counts once, however many runs have left it."""
    backend = _backend(engine, location)
    if backend is None:
        return 0
    lengths, start = {}, 0
    for end, key in _pins.keys_of(engine, prompt):
        lengths[key], start = end - start, end
    last_first = list(reversed(lengths))  # What remains at any moment is a usable prefix.
    if location == CPU:
        return sum(lengths[key] for key in _clear_memory(cast(CPUBackend, backend), last_first))
    disk = cast(DiskBackend, backend)
    keys = {disk._key_to_path(key): key for key in last_first}
    clear = _DiskClear(disk, engine.config.chunk_size, seconds)
    _keeper.exclude(engine, last_first)
    await clear.run(last_first, chain(keys, _files.earlier_paths(_keeper.leftovers_to_clear(engine, disk.path), last_first)))
    earlier = {_files.hash_of(path) for path in clear.removed if path not in keys}
    return sum(lengths[key] for path, key in keys.items() if path in clear.removed or key.chunk_hash in earlier)


async def clear_disk(engine: Engine, seconds: float) -> int:
    """Removes the chunks that the disk holds or is writing now, and the files of earlier runs, and returns the number of their tokens."""
    disk = cast(DiskBackend | None, _backend(engine, DISK))
    if disk is None:
        return 0
    _keeper.exclude(engine, None)
    writing = list(disk.disk_worker.put_tasks)  # A chunk leaves this list only after it has been added to the other.
    with disk.disk_lock:
        keys = [*disk.dict, *writing]
    clear = _DiskClear(disk, engine.config.chunk_size, seconds)
    await clear.run(keys, _files.paths_to_clear(disk.path, _keeper.leftovers_to_clear(engine, disk.path), engine.metadata.worker_id))
    return sum(clear.removed.values())


def _backend(engine: Engine, location: str) -> object:
    if location not in (CPU, DISK) or engine.storage_manager is None:  # The engine registers before it creates its caches.
        return None
    return engine.storage_manager.storage_backends.get(location)


def _clear_memory(cpu: CPUBackend, keys: list[Key]) -> list[Key]:
    """Requests that hold a removed page can still load it. Those that rely on LMCache's own pins cannot, so their chunks stay."""
    return _cpu.evict_if(cpu, keys, lambda entry: not entry.is_pinned and not _pins.covers(cpu, entry))


class _DiskClear:
    def __init__(self, disk: DiskBackend, chunk_size: int, seconds: float) -> None:
        self.removed: dict[str, int] = {}  # the number of tokens in each deleted file
        self._errors: dict[str, OSError] = {}  # by file
        self._disk = disk
        self._chunk_size = chunk_size
        self._deadline = time.monotonic() + seconds
        self._turn_end = 0.0

    async def run(self, keys: list[Key], paths: Iterator[str]) -> None:
        """Removes the chunks, and then those of the files that the disk does not list, which can be too many for one clear."""
        disk = self._disk
        writing = set(disk.disk_worker.put_tasks.copy())
        for key in keys:
            while key in writing and key in disk.disk_worker.put_tasks and time.monotonic() < self._deadline:
                await asyncio.sleep(_cpu.POLL_SECONDS)
            await self._delete(disk._key_to_path(key), partial(_files.delete_chunk, disk, key))
        while batch := await asyncio.to_thread(list, islice(paths, BATCH_FILES)):
            for path, modified in (await asyncio.to_thread(_files.find_unlisted, disk, batch)).items():
                await self._delete(path, partial(self._delete_unlisted, path, modified))
        for directory in {disk.path, *map(os.path.dirname, self.removed)}:  # Otherwise, a power cut could bring the files back.
            await asyncio.to_thread(_durable.sync, directory)
        if self._errors:
            first = next(iter(self._errors.values()))
            raise OSError(f"{len(self._errors)} files could not be deleted, although the engine no longer uses them: {first}")

    def _delete_unlisted(self, path: str, modified: int) -> int:
        return self._chunk_size if _files.delete_unlisted(self._disk, path, modified) else 0

    async def _delete(self, path: str, delete: Callable[[], int]) -> None:
        if time.monotonic() >= self._deadline:
            # kvctrl matches "ran out of time", so do not reword it.
            raise TimeoutError(f"the clear ran out of time after {len(self.removed)} chunks; send a new one to remove the rest")
        try:
            if tokens := delete():
                self.removed[path] = tokens
        except OSError as error:
            self._errors[path] = error
        if time.monotonic() >= self._turn_end:
            await asyncio.sleep(0)
            self._turn_end = time.monotonic() + TURN_SECONDS
