"""The clears that LMCache lacks: of one prompt, and of a disk. Unlike a reset, they keep the chunks that are pinned.

They run on the worker's event loop. Deleting thousands of files can take minutes, so a clear regularly lets the loop send its
heartbeats and events, and it stops at a time limit.
"""

import asyncio
import time
from collections.abc import Mapping
from typing import cast

from .._lmcache import CPU, DISK, CPUBackend, DiskBackend, Engine, Key, Tokens
from . import _cpu, _files, _pins

TURN_SECONDS = 0.01  # how long a clear may keep the loop to itself


async def clear_prompt(engine: Engine, prompt: Tokens, location: str, seconds: float) -> int:
    """Removes a prompt's chunks from one location, and returns the number of their tokens."""
    backend = _backend(engine, location)
    if backend is None:
        return 0
    lengths, start = {}, 0
    for end, key in _pins.keys_of(engine, prompt):
        lengths[key], start = end - start, end
    last_first = list(reversed(lengths))  # What remains at any moment is a usable prefix.
    if location == CPU:
        return sum(lengths[key] for key in _clear_memory(cast(CPUBackend, backend), last_first))
    deadline = time.monotonic() + seconds
    disk = cast(DiskBackend, backend)
    keys = {disk._key_to_path(key): key for key in last_first}
    found = await asyncio.to_thread(_files.find, keys)
    removed = await _clear_files(disk, last_first, found, engine.config.chunk_size, deadline)
    return sum(lengths[keys[path]] for path in removed)


async def clear_disk(engine: Engine, seconds: float) -> int:
    """Removes the chunks that the disk holds or is writing now, and the files of earlier runs, and returns the number of their tokens."""
    disk = cast(DiskBackend | None, _backend(engine, DISK))
    if disk is None:
        return 0
    deadline = time.monotonic() + seconds
    try:
        found = await asyncio.to_thread(_files.find, _files.paths_of_rank(disk.path, engine.metadata.worker_id))
    except OSError:  # The chunks of a disk that has failed must still leave the cache.
        await _clear_files(disk, _all_keys(disk), {}, engine.config.chunk_size, deadline)
        raise
    removed = await _clear_files(disk, _all_keys(disk), found, engine.config.chunk_size, deadline)
    return sum(removed.values())


def _all_keys(disk: DiskBackend) -> list[Key]:
    writing = list(disk.disk_worker.put_tasks)  # A chunk leaves this list only after it has been added to the other.
    with disk.disk_lock:
        return [*disk.dict, *writing]


def _backend(engine: Engine, location: str) -> object:
    if location not in (CPU, DISK) or engine.storage_manager is None:  # The engine registers before it creates its caches.
        return None
    return engine.storage_manager.storage_backends.get(location)


def _clear_memory(cpu: CPUBackend, keys: list[Key]) -> list[Key]:
    """Requests that hold a removed page can still load it. Those that rely on LMCache's own pins cannot, so their chunks stay."""
    return _cpu.evict_if(cpu, keys, lambda entry: not entry.is_pinned and not _pins.covers(cpu, entry))


async def _clear_files(disk: DiskBackend, keys: list[Key], found: Mapping[str, int], chunk_size: int, deadline: float) -> dict[str, int]:
    """Removes the chunks, and those of the found files that the disk does not list. Returns the number of tokens in each deleted file.

    It waits for the chunks that are still being written.
    """
    writing = set(disk.disk_worker.put_tasks.copy())
    listed = {disk._key_to_path(key): key for key in keys if key in writing or key in disk.dict}
    paths = [*listed, *(path for path in found if path not in listed)]
    removed: dict[str, int] = {}
    errors: list[OSError] = []
    turn_end = 0.0
    for path in paths:
        key = listed.get(path)
        while key in writing and key in disk.disk_worker.put_tasks and time.monotonic() < deadline:
            await asyncio.sleep(_cpu.POLL_SECONDS)
        if time.monotonic() >= deadline:
            # kvctrl matches "ran out of time", so do not reword it.
            raise TimeoutError(f"the clear ran out of time after {len(removed)} of {len(paths)} chunks; send a new one to remove the rest")
        try:
            if key is None and _files.delete_unlisted(disk, path, found[path]):
                removed[path] = chunk_size
            elif key is not None and (tokens := _files.delete_chunk(disk, key)):
                removed[path] = tokens
        except OSError as error:
            errors.append(error)
        if time.monotonic() >= turn_end:
            await asyncio.sleep(0)
            turn_end = time.monotonic() + TURN_SECONDS
    if errors:
        raise OSError(f"{len(errors)} of {len(paths)} files could not be deleted, although the engine no longer uses them: {errors[0]}")
    return removed
