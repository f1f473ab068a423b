"""Connects a rank to kvctrl and its peers. LMCache's own sockets are shared with other calls, whose responses they would mix up."""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable, Callable
from types import ModuleType

import msgspec
import zmq
import zmq.asyncio

from .. import _upstream
from .._lmcache import P2PBackend, TransferChannel
from . import _handshake
from ._network import Message


class Connection:
    def __init__(self, context: zmq.asyncio.Context, address: str) -> None:
        self._socket = context.socket(zmq.DEALER)
        self._socket.linger = 0
        try:
            self._socket.connect(f"tcp://{address}")
        except zmq.ZMQError:  # The address is malformed.
            self._socket.close()
            raise

    async def call(self, request: Message, seconds: float) -> Message:
        frames = await asyncio.wait_for(self._exchange(msgspec.msgpack.encode(request)), seconds)
        response: Message = msgspec.msgpack.decode(frames[-1], type=dict)
        return response

    async def _exchange(self, request: bytes) -> list[bytes]:
        await self._socket.send_multipart([b"", request])  # It blocks once another protocol has answered at the address.
        return list(await self._socket.recv_multipart())

    def close(self) -> None:
        self._socket.close()


@functools.cache
def _context() -> zmq.asyncio.Context:
    """LMCache's shutdown waits for all sockets of its own context."""
    return zmq.asyncio.Context()


class Network:
    def __init__(self, protocol: ModuleType, p2p: P2PBackend) -> None:
        self._protocol = protocol
        self._p2p = p2p

    def connect(self, address: str) -> Connection:
        return Connection(_context(), address)

    async def shake_hands(self, peer: str, link: str) -> str:
        response = await self._p2p.transfer_channel.async_lazy_init_peer_connection(link, link, peer, self._protocol.P2PInitSideMsg())
        return response.peer_lookup_url


def create_network(p2p: P2PBackend) -> Network:
    return Network(_upstream.get("p2p"), p2p)


async def initiate_handshake(protocol: ModuleType, original: Callable[..., Awaitable[object]], channel: TransferChannel, local_id: str,
                             peer_id: str, peer_init_url: str, init_side_msg: object = None) -> object:
    """Closes its socket however it ends."""
    if channel.peer_lookup_url is None:  # LMCache's prefill/decode backend has such a channel too.
        return await original(channel, local_id, peer_id, peer_init_url, init_side_msg)
    with contextlib.closing(Connection(_context(), peer_init_url)) as connection:
        return protocol.P2PInitSideRetMsg(await _handshake.initiate(channel, connection, peer_init_url, peer_id, local_id))
