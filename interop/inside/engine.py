"""Starts LMCache's own standalone engine, with additional routes on its internal API.

Runs inside the virtual environment. An engine sends P2P lookups to the controller only while it serves a request of a
model server. One added route makes it do exactly that, with the engine's own code, for the tokens [start, end). Two
others return the chunk hashes that its CPU cache holds, which are those that a full sync sends, and the chunk hashes of
a prompt. The last one compresses and decompresses a copy of one chunk, which loads the code for that.

The standalone engine leaves its chunks empty. /interop/store fills each one with values derived from its hash, so that
/interop/verify and the P2P lookup can check the bytes that a transfer delivers.

Engines on different hosts have different addresses. Here all of them are on one host: INTEROP_SOURCE is the loopback
address from which this engine connects to the controller (INTEROP_CONTROLLER).
"""

import asyncio
import contextlib
import importlib
import os
import runpy
from typing import Any

import torch
import zmq
from nixl._api import nixl_agent
from starlette.requests import Request

cache_api = importlib.import_module(os.environ["INTEROP_MODULES"] + ".internal_api_server.vllm.cache_api")


def expected_content(key: Any, chunk: Any) -> torch.Tensor:
    generator = torch.Generator().manual_seed(key.chunk_hash)
    return torch.rand(chunk.tensor.shape, generator=generator).to(chunk.tensor.dtype)


def is_intact(key: Any, chunk: Any) -> bool:
    return torch.equal(chunk.tensor, expected_content(key, chunk))


@cache_api.router.post("/interop/store")
async def store(request: Request, start: int, end: int) -> None:
    engine = request.app.state.lmcache_adapter.lmcache_engine
    tokens = list(range(start, end))
    keys = {offset: key for offset, _, key in engine.token_database.process_tokens(tokens)}

    def fill(chunks: list[Any], offsets: list[int], *_: Any, **__: Any) -> None:
        for chunk, offset in zip(chunks, offsets):
            chunk.tensor.copy_(expected_content(keys[offset], chunk))

    engine.gpu_connector.batched_from_gpu = fill
    engine.store(tokens=tokens)


@cache_api.router.post("/interop/verify")
async def verify(request: Request, start: int, end: int) -> dict[str, int]:
    engine = request.app.state.lmcache_adapter.lmcache_engine
    backend = engine.storage_manager.local_cpu_backend
    keys = [key for _, _, key in engine.token_database.process_tokens(list(range(start, end)))]
    with backend.cpu_lock:  # Reading the cache directly leaves its eviction order and reference counts unchanged.
        intact = [is_intact(key, backend.hot_cache[key]) for key in keys if key in backend.hot_cache]
    return {"intact": intact.count(True), "corrupt": intact.count(False)}


@cache_api.router.post("/interop/p2p_lookup")
async def p2p_lookup(request: Request, start: int, end: int):
    engine = request.app.state.lmcache_adapter.lmcache_engine
    storage = engine.storage_manager
    chunks = list(engine.token_database.process_tokens(list(range(start, end))))
    keys = [key for _, _, key in chunks]

    async def ask_and_fetch():
        backend = storage.storage_backends["P2PBackend"]
        promised = await backend.batched_async_contains("interop", keys)
        if not promised:
            return {"promised_chunks": 0, "fetched_chunks": 0}
        ends = [0] + [end for _, end, _ in chunks]
        objects = await backend.batched_get_non_blocking(
            "interop", keys[:promised], {"cum_chunk_lengths": ends[:promised + 1]})
        if not all(map(is_intact, keys, objects)):
            return {"promised_chunks": promised, "error": "the peer sent the wrong bytes"}
        for memory in objects:
            memory.unpin()
            memory.ref_count_down()
        return {"promised_chunks": promised, "fetched_chunks": len(objects)}

    async def awake():
        """LMCache uses one socket in two event loops. When the answer arrives, the worker's loop may receive it first,
        and does not wake the storage manager's loop, which then sleeps until the socket's timeout or its next event. A
        busy engine soon has such an event; this function provides one here.
        """
        asking = asyncio.create_task(ask_and_fetch())
        while not asking.done():
            await asyncio.sleep(0.05)
        return asking.result()

    # The backend's sockets belong to the storage manager's loop, which runs in another thread than this server.
    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(awake(), storage.loop))


@cache_api.router.post("/interop/keys")
async def keys(request: Request):
    backend = request.app.state.lmcache_adapter.lmcache_engine.storage_manager.local_cpu_backend
    return {"keys": [key.chunk_hash for key in backend.get_keys()]}


@cache_api.router.post("/interop/hashes")
async def hashes(request: Request, start: int, end: int):
    database = request.app.state.lmcache_adapter.lmcache_engine.token_database
    return {"hashes": [key.chunk_hash for _, _, key in database.process_tokens(list(range(start, end)))]}


@cache_api.router.post("/interop/load_compression")
def load_compression(request: Request) -> None:
    engine = request.app.state.lmcache_adapter.lmcache_engine
    serde = importlib.import_module(os.environ["INTEROP_MODULES"] + ".storage_backend.naive_serde")
    with contextlib.suppress(RuntimeError):  # older releases need a GPU, and report that again for the command
        serializer, deserializer = serde.CreateSerde("cachegen", engine.metadata, engine.config)
        backend = engine.storage_manager.local_cpu_backend
        chunk = backend.get_blocking(backend.get_keys()[0])
        try:
            deserializer.deserialize(serializer.serialize(chunk))
        finally:
            chunk.ref_count_down()


def with_cpu_memory(method: Any) -> Any:
    def call(*args: Any, **kwargs: Any) -> Any:
        if kwargs.get("mem_type") == "cuda":
            kwargs["mem_type"] = "cpu"
        return method(*args, **kwargs)
    return call


# Older releases tell NIXL that their CPU cache is GPU memory, which fails without a GPU.
for name in "get_reg_descs", "get_xfer_descs", "prep_xfer_dlist":
    setattr(nixl_agent, name, with_cpu_memory(getattr(nixl_agent, name)))

source, controller = os.environ.get("INTEROP_SOURCE"), os.environ.get("INTEROP_CONTROLLER")
if source:
    connect = zmq.Socket.connect
    zmq.Socket.connect = lambda self, address: connect(
        self, address.replace(f"tcp://{controller}:", f"tcp://{source}:0;{controller}:"))

if __name__ == "__main__":
    runpy.run_module(os.environ["INTEROP_STANDALONE"], run_name="__main__")
