"""The clears that LMCache lacks: of one prompt, and of a disk. Unlike a reset, they keep the chunks that are pinned.

They run on the worker's event loop. Deleting thousands of files can take minutes, so a clear regularly lets the loop send its
heartbeats and events, and it stops at a time limit.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Mapping
from typing import cast

from .._lmcache import CPU, DISK, CPUBackend, DiskBackend, Engine, Key, Tokens
from . import _cpu, _disk, _pins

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
        removed = _clear_memory(cast(CPUBackend, backend), last_first)
    else:
        removed = list(await _clear_files(cast(DiskBackend, backend), last_first, seconds))
    return sum(lengths[key] for key in removed)


async def clear_disk(engine: Engine, seconds: float) -> int:
    """Removes the chunks that the disk holds or is writing now, and returns the number of their tokens."""
    disk = cast(DiskBackend | None, _backend(engine, DISK))
    if disk is None:
        return 0
    writing = list(disk.disk_worker.put_tasks)  # A chunk leaves this list only after it has been added to the other.
    with disk.disk_lock:
        keys = [*disk.dict, *writing]
    removed = await _clear_files(disk, keys, seconds)
    return sum(removed.values())


def _backend(engine: Engine, location: str) -> object:
    if location not in (CPU, DISK) or engine.storage_manager is None:  # The engine registers before it creates its caches.
        return None
    return engine.storage_manager.storage_backends.get(location)


def _clear_memory(cpu: CPUBackend, keys: list[Key]) -> list[Key]:
    """Requests that hold a removed page can still load it. Those that rely on LMCache's own pins cannot, so their chunks stay."""
    return _cpu.evict_if(cpu, keys, lambda entry: not entry.is_pinned and not _pins.covers(cpu, entry))


async def _clear_files(disk: DiskBackend, keys: list[Key], seconds: float) -> Mapping[Key, int]:
    """Returns the number of tokens of each chunk that it has removed. It waits for those that are still being written."""
    deadline, turn_end = time.monotonic() + seconds, 0.0
    writing = set(disk.disk_worker.put_tasks.copy())
    removed: dict[Key, int] = {}
    for key in keys:
        while key in writing and key in disk.disk_worker.put_tasks and time.monotonic() < deadline:
            await asyncio.sleep(_cpu.POLL_SECONDS)
        if time.monotonic() >= deadline:
            # kvctrl matches "ran out of time", so do not reword it.
            raise TimeoutError(f"the clear ran out of time after {len(removed)} of {len(keys)} chunks; send a new one to remove the rest")
        if tokens := _remove_file(disk, key):
            removed[key] = tokens
        if time.monotonic() >= turn_end:
            await asyncio.sleep(0)
            turn_end = time.monotonic() + TURN_SECONDS
    return removed


def _remove_file(disk: DiskBackend, key: Key) -> int:
    """Removes a chunk unless it is held, and returns the number of its tokens, or 0."""
    file = disk.dict.get(key)
    if file is None:
        return 0
    with contextlib.ExitStack() as stack:
        # An open file's blocks are freed only when it is closed. That slow part thus runs without the lock that lookups need.
        with contextlib.suppress(OSError):
            stack.callback(os.close, os.open(file.path, os.O_RDONLY))
        _disk.evict(disk, [key])
    return 0 if disk.dict.get(key) is file else file.shape[file.fmt.token_dim()]
