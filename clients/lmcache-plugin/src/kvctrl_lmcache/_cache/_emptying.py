"""Empties the memory and the disk of one rank. LMCache cannot empty a shared store, where new weights get other keys instead."""

import asyncio
import concurrent.futures
import time
from typing import cast

from .._lmcache import CPU, DISK, DiskBackend, Engine
from .._sharing import _weights
from . import _cpu, _disk, _lookups, _pins

RESET_SECONDS = 120.0  # for a command that is running, and then again for the writes to disk


def weights(engine: Engine) -> _weights.Weights:
    cpu = engine.storage_manager.local_cpu_backend
    return _weights.Weights() if cpu is None else _weights.of(cpu)


def empty(engine: Engine, identity: _weights.Identity) -> str | None:
    """Empties the memory and the disk for chunks of this identity, or returns the reason why some chunks may have survived.

    It waits for the running command, which could restore chunks.
    """

    def remove() -> str | None:
        with weights(engine).changing_to(identity):
            return _remove_all(engine)

    async def between_commands() -> str | None:
        return remove()

    worker = engine.lmcache_worker
    if worker is None:
        return remove()
    try:
        return asyncio.run_coroutine_threadsafe(between_commands(), worker.loop).result(2 * RESET_SECONDS)
    except concurrent.futures.TimeoutError:
        return "a command or the disk is still busy"


def _remove_all(engine: Engine) -> str | None:
    backends = engine.storage_manager.storage_backends
    if CPU in backends:
        cpu = engine.storage_manager.local_cpu_backend
        keys = cpu.get_keys()
        _pins.cut(cpu, keys)
        _cpu.evict(cpu, keys)
    _lookups.release_all(engine)  # A lookup that has timed out may still be running, but it can no longer find those chunks.
    if DISK in backends and not _empty_disk(engine, cast(DiskBackend, backends[DISK])):
        return "the disk is still in use"
    return None


def _empty_disk(engine: Engine, disk: DiskBackend) -> bool:
    deadline = time.monotonic() + RESET_SECONDS
    while True:
        is_writing = bool(disk.disk_worker.put_tasks)
        with disk.disk_lock:
            keys = list(disk.dict)
        _pins.cut(disk, keys)
        _disk.discard(disk, keys)
        if not is_writing and not disk.dict:
            return True
        if time.monotonic() > deadline:
            return False
        time.sleep(_cpu.POLL_SECONDS)
        _lookups.release_all(engine)
