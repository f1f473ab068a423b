"""Empties the memory and the disk of one rank. LMCache cannot empty a shared store, where new weights get other keys instead."""

import asyncio
import concurrent.futures
import time
from collections.abc import Callable
from typing import cast

from .._lmcache import CPU, DISK, DiskBackend, Engine, Key
from .._restarts import _keeper
from .._sharing import _weights
from . import _cpu, _disk, _lookups, _pins

RESET_SECONDS = 120.0  # for a command that is running, and then again for the writes to disk


def weights(engine: Engine) -> _weights.Weights:
    cpu = engine.storage_manager.local_cpu_backend
    return _weights.Weights() if cpu is None else _weights.of(cpu)


def empty(engine: Engine, identity: _weights.Identity, is_old: Callable[[Key], bool] | None = None) -> str | None:
    """Removes the old chunks, by default all, and accepts those of this identity. It returns the reason why some old ones may have survived.

    It waits for the running command, which could restore chunks.
    """

    def remove() -> str | None:
        with weights(engine).changing_to(identity):
            return _remove_all(engine, identity) if is_old is None else _remove(engine, is_old)

    async def between_commands() -> str | None:
        return remove()

    worker = engine.lmcache_worker
    if worker is None:
        return remove()
    try:
        return asyncio.run_coroutine_threadsafe(between_commands(), worker.loop).result(2 * RESET_SECONDS)
    except concurrent.futures.TimeoutError:
        return "a command or the disk is still busy"


def _remove_all(engine: Engine, identity: _weights.Identity) -> str | None:
    keeper, obstacle = _keeper.of(engine), None
    try:
        if keeper:
            keeper.suspend()
    except OSError as error:
        obstacle = f"the record on the disk cannot be deleted ({error})"
    obstacle = _remove(engine, lambda _: True) or obstacle
    if keeper and not obstacle:
        keeper.resume(identity)
    return obstacle


def _remove(engine: Engine, is_old: Callable[[Key], bool]) -> str | None:
    backends = engine.storage_manager.storage_backends
    if CPU in backends:
        cpu = engine.storage_manager.local_cpu_backend
        keys = list(filter(is_old, cpu.get_keys()))
        _pins.cut(cpu, keys)
        _cpu.evict(cpu, keys)
    _lookups.release_all(engine)  # A lookup that has timed out may still be running, but it can no longer find those chunks.
    if DISK in backends and not _empty_disk(engine, cast(DiskBackend, backends[DISK]), is_old):
        return "the disk is still in use"
    return None


def _empty_disk(engine: Engine, disk: DiskBackend, is_old: Callable[[Key], bool]) -> bool:
    deadline = time.monotonic() + RESET_SECONDS
    while True:
        is_writing = any(map(is_old, list(disk.disk_worker.put_tasks)))
        with disk.disk_lock:
            keys = list(filter(is_old, disk.dict))
        _pins.cut(disk, keys)
        _disk.discard(disk, keys)
        if not is_writing and not any(key in disk.dict for key in keys):
            return True
        if time.monotonic() > deadline:
            return False
        time.sleep(_cpu.POLL_SECONDS)
        _lookups.release_all(engine)
