"""Serves a rank's two P2P ports. Every request gets a response, and none waits for another.

LMCache serves one request at a time, so a stalled move blocks all peers. After an error it sends no response, and then either stops
taking handshakes for good, or reopens the socket and drops the requests of other peers.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from types import ModuleType

import msgspec
import zmq
import zmq.asyncio

from .._lmcache import P2PBackend, TransferChannel
from . import _handshake, _links, _nixl

Handler = Callable[[bytes, str], Awaitable[object]]  # It gets a request and its sender's IP address.

_logger = logging.getLogger(__package__)


async def serve_handshakes(original: Callable[..., Awaitable[None]], channel: TransferChannel) -> None:
    if channel.peer_lookup_url is None:  # LMCache's prefill/decode backend has such a channel too.
        return await original(channel)

    async def handle(request: bytes, peer: str) -> object:
        return _handshake.respond(channel, msgspec.msgpack.decode(request), peer)

    _nixl.enable_keepalive(channel.nixl_agent.get_agent_metadata())
    links = _links.of(channel)  # It registers memory, which NIXL refuses for good once its connection to itself has been reset.
    sweeper = asyncio.create_task(_sweep(channel, links))
    try:
        with channel.zmq_context.socket(zmq.ROUTER) as socket:
            await _serve(socket, channel.peer_init_url, handle)
    finally:
        sweeper.cancel()


async def serve_requests(protocol: ModuleType, _original: object, p2p: P2PBackend) -> None:
    async def handle(data: bytes, _peer: str) -> object:
        request = msgspec.msgpack.decode(data, type=protocol.P2PMsg)
        transfer = p2p.stats_monitor.on_p2p_transfer_request(len(request.mem_indexes) * p2p.chunk_size)
        try:
            if isinstance(request, protocol.BatchedLookupAndPutMsg):
                return await p2p._handle_batched_lookup_and_put(request)
            return await p2p._handle_batched_lookup_and_get(request)
        finally:
            p2p.stats_monitor.on_p2p_transfer_finished(transfer)

    p2p.async_context = zmq.asyncio.Context.instance()  # for LMCache's own requests to peers
    with p2p.async_context.socket(zmq.ROUTER) as p2p.async_peer_socket:  # LMCache closes it when it shuts down.
        await _serve(p2p.async_peer_socket, p2p.peer_lookup_url, handle)


async def _serve(socket: zmq.asyncio.Socket, address: str, handle: Handler) -> None:
    """Runs until the socket is closed. Only transfers take time, and each link runs one, which bounds the tasks."""
    socket.linger = 0
    socket.bind(f"tcp://{address}")
    tasks: set[asyncio.Task[None]] = set()
    while True:
        task = asyncio.create_task(_answer(socket, await socket.recv_multipart(copy=False), handle))
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        await asyncio.sleep(0)  # A receive does not yield while messages are queued.


async def _answer(socket: zmq.asyncio.Socket, frames: list[zmq.Frame], handle: Handler) -> None:
    *route, request = frames
    peer = str(request.get("Peer-Address"))
    try:
        response = msgspec.msgpack.encode(await handle(request.bytes, peer))
    except Exception as error:
        _logger.warning("kvctrl-lmcache has refused a request of the peer %s: %s", peer, error)
        response = msgspec.msgpack.encode({"type": str(error)})  # An unmodified peer cannot decode that, and quotes the text.
    if not socket.closed:
        await socket.send_multipart([*route, response])  # A ROUTER socket never blocks. It drops what a peer does not take.


async def _sweep(channel: TransferChannel, links: _links.Links) -> None:
    while True:
        await asyncio.sleep(_links.SWEEP_SECONDS)
        if channel.running:
            links.sweep()
