"""Starts the engine of engine.py with the engine plugin, and with routes that act like vLLM's requests or pause transfers.

INTEROP_PLUGIN is "on", "off" or "mutant". The mutant releases a move's pages when it times out, which is too early.
"""

import asyncio
import importlib
import os
import runpy
import sys
import threading
import time
from pathlib import Path
from typing import Any

import torch
from starlette.requests import Request

if os.environ["INTEROP_PLUGIN"] != "off":
    os.environ["INTEROP_NIXL"] = "released"
    sys.path += [str(Path(__file__).parents[2] / "clients/lmcache-plugin/src"), str(Path(__file__).parent / "vllm_plugins")]
    assert importlib.import_module("kvctrl_lmcache").install()
    importlib.import_module("plugin_switches").install()
    importlib.import_module("kvctrl_lmcache._cache._cpu").REQUEST_WAIT_SECONDS = 1  # A step waits for this limit.
if os.environ["INTEROP_PLUGIN"] == "mutant":
    from kvctrl_lmcache._cache import _cpu
    from kvctrl_lmcache._moves import _source
    _source._release_after_response = lambda socket, peer, pages: _cpu.release(pages)

from engine import cache_api, expected_content  # noqa: E402 (vLLM also loads its plugins before LMCache)

# The values are between 0 and 1. Compression changes each by less than this, and another chunk differs by almost 1.
LOSSY_TOLERANCE = 0.1
SLOW_MOVE_SECONDS = 8

paused = threading.Event()


@cache_api.router.post("/interop/admit")
def admit(request: Request, start: int, end: int, id: str) -> int:
    return request.app.state.lmcache_adapter.lmcache_engine.lookup(list(range(start, end)), lookup_id=id, pin=True)


@cache_api.router.post("/interop/admit_during_clear")
def admit_during_clear(request: Request, start: int, end: int, id: str) -> int:
    """Looks a request up after a clear has chosen its chunks, and before it removes them."""
    engine = request.app.state.lmcache_adapter.lmcache_engine
    cpu = engine.storage_manager.local_cpu_backend
    hits = []

    def remove(keys: list[Any]) -> Any:
        del cpu.batched_remove
        hits.append(admit(request, start, end, id))
        return cpu.batched_remove(keys)

    cpu.batched_remove = remove
    engine.clear(locations=["LocalCPUBackend"])
    return hits[0]


@cache_api.router.post("/interop/load")
def load(request: Request, start: int, end: int, id: str) -> list[str]:
    engine = request.app.state.lmcache_adapter.lmcache_engine
    tokens = list(range(start, end))
    keys = {offset: key for offset, _, key in engine.token_database.process_tokens(tokens)}
    verdicts = []

    def check(chunks: list[Any], offsets: list[int], *_: Any, **__: Any) -> None:
        for chunk, offset in zip(chunks, offsets):
            if chunk.tensor is None:
                verdicts.append("unloadable")  # This stops vLLM.
                continue
            error = torch.max(torch.abs(chunk.tensor - expected_content(keys[offset], chunk)))
            verdicts.append("exact" if error == 0 else "lossy" if error < LOSSY_TOLERANCE else "wrong")

    engine.gpu_connector.batched_to_gpu = check
    try:
        if tokens:
            engine.retrieve(tokens, req_id=id)
    except Exception:
        verdicts.append("crashed")
    engine.lookup_unpin(id)
    return verdicts


@cache_api.router.post("/interop/read_from")
def read_from(request: Request, start: int, end: int, peer: str) -> int:
    """Counts the chunks that a peer delivers, whether or not the controller would offer it."""
    engine = request.app.state.lmcache_adapter.lmcache_engine
    p2p = engine.storage_manager.storage_backends["P2PBackend"]
    _, ends, keys = zip(*engine.token_database.process_tokens(list(range(start, end))))

    async def read() -> Any:
        await p2p._ensure_peer_connection(peer)
        p2p.lookup_id_to_peer_mapping["interop"] = (peer, "LocalCPUBackend")
        return await p2p.batched_get_non_blocking("interop", list(keys), {"cum_chunk_lengths": [0, *ends]})

    chunks = asyncio.run_coroutine_threadsafe(read(), p2p.loop).result(60)
    for chunk in chunks:
        chunk.unpin()
        chunk.ref_count_down()
    return len(chunks)


@cache_api.router.post("/interop/freeze")
def freeze(request: Request, on: bool) -> None:
    """Does what a full sync does to the engine."""
    request.app.state.lmcache_adapter.lmcache_engine.freeze(on)


@cache_api.router.post("/interop/fp8")
def fp8(request: Request, on: bool) -> None:
    """Makes the engine report the type that vLLM gives an FP8 cache."""
    metadata = request.app.state.lmcache_adapter.lmcache_engine.metadata
    if on:
        metadata.get_dtypes = lambda: [torch.uint8]
    else:
        del metadata.get_dtypes


@cache_api.router.post("/interop/slow_moves")
def slow_moves(request: Request, on: bool) -> None:
    """Makes a move occupy the worker's loop, as a long transfer does."""
    engine = request.app.state.lmcache_adapter.lmcache_engine

    def move(*args: Any, **kwargs: Any) -> Any:
        print("A slow move begins")
        time.sleep(SLOW_MOVE_SECONDS)
        return type(engine).move(engine, *args, **kwargs)

    if on:
        engine.move = move
    else:
        del engine.move


@cache_api.router.post("/interop/slow_disk")
def slow_disk(request: Request, on: bool) -> None:
    """Makes the removal of a file take 5 ms, as that of a large one does."""
    disk = request.app.state.lmcache_adapter.lmcache_engine.storage_manager.storage_backends["LocalDiskBackend"]

    def remove(*args: Any, **kwargs: Any) -> Any:
        time.sleep(0.005)
        return type(disk).remove(disk, *args, **kwargs)

    if on:
        disk.remove = remove
    else:
        del disk.remove


@cache_api.router.post("/interop/fill_disk")
def fill_disk(request: Request, chunks: int) -> None:
    """Adds chunks of one byte, which is much faster than storing real ones. The disk must not be empty."""
    engine = request.app.state.lmcache_adapter.lmcache_engine
    disk = engine.storage_manager.storage_backends["LocalDiskBackend"]
    like = next(iter(disk.dict.values()))
    for key in map(engine.token_database._make_key_by_hash, range(1, chunks + 1)):
        Path(disk._key_to_path(key)).write_bytes(b"0")
        disk.current_cache_size += 1
        disk.insert_key(key, 1, like.shape, like.dtype, like.fmt)


@cache_api.router.post("/interop/files")
def files(request: Request, start: int, end: int) -> list[dict[str, Any]]:
    engine = request.app.state.lmcache_adapter.lmcache_engine
    disk = engine.storage_manager.storage_backends["LocalDiskBackend"]
    found = (disk.dict.get(key) for _, _, key in engine.token_database.process_tokens(list(range(start, end))))
    return [{"path": file.path, "pinned": file.is_pinned} for file in found if file]


@cache_api.router.post("/interop/room")
def room(request: Request) -> dict[str, int]:
    """Counts the pages that are free or evictable, and the bytes that the disk counts as used but no chunk takes."""
    storage = request.app.state.lmcache_adapter.lmcache_engine.storage_manager
    cpu = storage.local_cpu_backend
    disk = storage.storage_backends.get("LocalDiskBackend")
    with cpu.cpu_lock:
        evictable = sum(chunk.can_evict and chunk.parent() is not None for chunk in cpu.hot_cache.values())
        pages = len(cpu.memory_allocator.cpu_allocator.free_blocks) + evictable
    lost = disk.current_cache_size - sum(chunk.size for chunk in list(disk.dict.values())) if disk else 0
    return {"pages": pages, "lost disk bytes": int(lost)}


@cache_api.router.post("/interop/pause")
def pause(on: bool) -> None:
    paused.set() if on else paused.clear()


def pausable(transfer: Any) -> Any:
    async def call(*args: Any, **kwargs: Any) -> Any:
        if paused.is_set():
            print("A transfer is paused")
        while paused.is_set():
            await asyncio.sleep(0.01)
        return await transfer(*args, **kwargs)
    return call


channel = importlib.import_module(os.environ["INTEROP_MODULES"] + ".transfer_channel.nixl_channel").NixlChannel
channel.async_batched_read = pausable(channel.async_batched_read)
channel.async_batched_write = pausable(channel.async_batched_write)

runpy.run_module(os.environ["INTEROP_STANDALONE"], run_name="__main__")
