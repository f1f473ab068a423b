"""Connects a reader to kvctrl and its peers. LMCache's own sockets are shared with other calls, whose responses they would mix up."""

import asyncio
from types import ModuleType

import msgspec
import zmq
import zmq.asyncio

from .._lmcache import P2PBackend
from ._network import Message


class Connection:
    def __init__(self, context: zmq.asyncio.Context, address: str) -> None:
        self._socket = context.socket(zmq.DEALER)
        self._socket.linger = 0
        self._socket.connect(f"tcp://{address}")

    async def call(self, request: Message, seconds: float) -> Message:
        await self._socket.send_multipart([b"", msgspec.msgpack.encode(request)])
        frames = await asyncio.wait_for(self._socket.recv_multipart(), seconds)
        response: Message = msgspec.msgpack.decode(frames[-1])
        return response

    def close(self) -> None:
        self._socket.close()


class Network:
    def __init__(self, protocol: ModuleType, p2p: P2PBackend) -> None:
        self._protocol = protocol
        self._p2p = p2p
        self._context = zmq.asyncio.Context()  # LMCache's shutdown waits for all sockets of its own context.

    def connect(self, address: str) -> Connection:
        return Connection(self._context, address)

    async def shake_hands(self, peer: str, link: str) -> str:
        response = await self._p2p.transfer_channel.async_lazy_init_peer_connection(link, link, peer, self._protocol.P2PInitSideMsg())
        return response.peer_lookup_url
