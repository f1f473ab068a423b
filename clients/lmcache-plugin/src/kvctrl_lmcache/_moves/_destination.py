"""The requests of other engines: the destination's side of a move, and LMCache's own P2P reads."""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from types import ModuleType

import msgspec

from .. import _upstream
from .._cache import _cpu, _lossy
from .._lmcache import Entry, GetRequest, P2PBackend, PutRequest
from .._peers import _links
from .._sharing import _labels, _weights
from .._worker._fence import Name, name_of
from . import _compatibility, _transfer

PROBE_SECONDS = 10.0  # It is well below the time for which the source waits by default.

_logger = logging.getLogger(__package__)
_parse_key = _upstream.get("CacheEngineKey.from_string")


async def receive(protocol: ModuleType, _original: object, p2p: P2PBackend, request: PutRequest) -> object:
    """Stores all chunks of a move, or none.

    An unmodified source deletes its chunks after any regular response, whatever the count in it. A failure is therefore
    reported in place of the message's type: such a source cannot decode that, keeps its chunks, and quotes the text.
    """
    try:
        return protocol.BatchedLookupAndPutRetMsg(num_read_chunks=await _store(p2p, request))
    except Exception as error:
        _logger.warning("kvctrl-lmcache has stored nothing of a move from %s: %s", request.sender_id, error)
        return {"type": f"the destination stored nothing: {error}"}


async def _store(p2p: P2PBackend, request: PutRequest) -> int:
    cpu = p2p.local_cpu_backend
    if (wanted := Name(request.kvctrl_instance, request.kvctrl_worker)).excludes(p2p.lmcache_worker):
        raise RuntimeError(f"it is worker {name_of(p2p.lmcache_worker)}, which has taken the address of {wanted}")
    if not cpu.use_hot:
        raise RuntimeError("its CPU cache is disabled")
    if not p2p.transfer_channel.remote_xfer_handler_exists(request.sender_id):
        raise RuntimeError("it has restarted since the source connected; copy a prompt in the other direction first")
    keys = [_parse_key(key) for key in request.keys]
    _compatibility.check_move(p2p.lmcache_worker.lmcache_engine, request.kvctrl_source, keys[0], request.offsets)
    if lossy := set(request.kvctrl_lossy):
        _lossy.check_supported(p2p.lmcache_worker.lmcache_engine.config)
    present = [_cpu.acquire(cpu, key) for key in keys]  # held, so that the new chunks do not evict them
    missing = [i for i, page in enumerate(present) if page is None]
    pages: list[Entry] = []
    try:
        if missing:
            async with _links.transferring(p2p.transfer_channel, request.sender_id, PROBE_SECONDS):
                pages = await _allocate(p2p, [request.offsets[i] for i in missing])
                await _transfer.pull(p2p, request.sender_id, [request.mem_indexes[i] for i in missing], pages)
            source = _compatibility.weights_in(request.kvctrl_source)
            for i, page in zip(missing, pages, strict=True):
                _cpu.set_lossy(page, i in lossy)
                _labels.assign(keys[i], source.adapters)
            with _weights.of(cpu).accepting(source):  # The weights may have changed during the transfer.
                cpu.batched_submit_put_task([keys[i] for i in missing], pages)
        return len(missing)
    finally:
        _cpu.release([*present, *pages])


async def _allocate(p2p: P2PBackend, lengths: list[int]) -> list[Entry]:
    """Returns a page for each chunk. While it waits, it holds none of them, and lets the event loop finish disk writes."""
    cpu = p2p.local_cpu_backend
    deadline = time.monotonic() + _cpu.COMMAND_WAIT_SECONDS
    while True:
        room = _cpu.count_room(cpu, len(lengths))  # Counting first spares the cache if the move cannot fit.
        if room == len(lengths):
            pages = _cpu.prefix(cpu.allocate(p2p._get_unfull_chunk_shapes(n), p2p.dtypes, p2p.fmt, busy_loop=False) for n in lengths)
            if (room := len(pages)) == len(lengths):
                return pages
            _cpu.release(pages)
        if time.monotonic() > deadline:
            # kvctrl matches "no room in", so do not reword it.
            raise RuntimeError(f"no room in its CPU cache for {len(lengths)} chunks, only for {room}")
        await asyncio.sleep(_cpu.POLL_SECONDS)


async def serve_read(protocol: ModuleType, original: Callable[..., Awaitable[object]], p2p: P2PBackend, request: GetRequest) -> object:
    """Holds the pages that a peer reads. If a command removed one meanwhile, LMCache would free it twice."""
    cpu = p2p.local_cpu_backend
    if not p2p.transfer_channel.remote_xfer_handler_exists(request.receiver_id):
        return await original(p2p, request)  # It asks for a handshake.
    pages = _cpu.acquire_exact_prefix(cpu, [_parse_key(key) for key in request.keys])
    if not pages:
        return msgspec.to_builtins(protocol.BatchedLookupAndGetRetMsg(num_hit_chunks=0)) | _compatibility.CAPABILITIES
    try:
        async with _links.transferring(p2p.transfer_channel, request.receiver_id, PROBE_SECONDS):
            return await original(p2p, msgspec.structs.replace(request, keys=request.keys[:len(pages)]))
    finally:
        _cpu.release(pages)
