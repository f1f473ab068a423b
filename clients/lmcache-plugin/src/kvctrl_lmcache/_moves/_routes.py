"""A source's ways to its destinations. Each keeps its handshake until a probe or a move fails, and its socket until it is idle."""

import asyncio
import concurrent.futures
import contextlib
import functools
import time
import uuid
from collections.abc import Container
from types import ModuleType
from weakref import WeakKeyDictionary

import msgspec
import zmq

from .._lmcache import P2PBackend
from .._peers import _links
from .._peers._idle import IdleConnection

CONNECT_SECONDS = 15.0
FIRST_PROBE_SECONDS = 0.5


class Route:
    """It carries one move at a time, as the worker runs them."""

    def __init__(self, protocol: ModuleType, p2p: P2PBackend, peer: str) -> None:
        self._protocol, self._p2p, self._peer = protocol, p2p, peer
        # The destination knows this rank's memory by it. It is random, because another source may claim the same address.
        self.link = f"{p2p.peer_init_url}/{uuid.uuid4().hex}"
        self._address: str | None = None  # at which the destination takes requests
        self._is_known = False  # The last move has succeeded.
        self._idle: IdleConnection[zmq.Socket] = IdleConnection(p2p.loop)

    def open(self) -> tuple[zmq.Socket, Container[str]]:
        """Returns a socket on which the destination has just responded to an empty read, and the fields of that response.

        The read keeps pages from being offered to a destination that is hung or has restarted, and reveals one without the plugin.
        Such a destination can also drop a request.
        """
        protocol = self._protocol
        probe = protocol.BatchedLookupAndGetMsg(lookup_id="kvctrl-probe", receiver_id=self.link, keys=[], mem_indexes=[])
        unknown_sender = protocol.P2PErrorMsg(error_code=protocol.P2PErrorCode.REMOTE_XFER_HANDLER_NOT_INITIALIZED)
        deadline, wait = time.monotonic() + CONNECT_SECONDS, FIRST_PROBE_SECONDS
        while self._is_known or self._shake_hands(deadline):
            self._is_known = False
            with contextlib.ExitStack() as cleanup:
                socket = cleanup.enter_context(self._idle.take() or self._connect())
                with contextlib.suppress(zmq.Again):  # Another protocol has answered at the address.
                    socket.send(msgspec.msgpack.encode(probe), zmq.NOBLOCK)
                if socket.poll(int(max(min(wait, deadline - time.monotonic()), 0) * 1000)):
                    response = socket.recv()
                    if msgspec.msgpack.decode(response, type=protocol.P2PMsg) != unknown_sender:
                        cleanup.pop_all()
                        return socket, msgspec.msgpack.decode(response)
            wait *= 2
        # kvctrl matches "does not respond; nothing was transferred", so do not reword it.
        raise TimeoutError(f"the destination {self._peer} does not respond; nothing was transferred ({_links.ADVICE})")

    def keep(self, socket: zmq.Socket) -> None:
        """Takes back the socket of a move that has succeeded."""
        self._is_known = True
        self._idle.keep(socket)

    def _connect(self) -> zmq.Socket:
        socket = _context().socket(zmq.REQ)
        socket.linger = 0
        socket.connect(f"tcp://{self._address}")
        return socket

    def _shake_hands(self, deadline: float) -> bool:
        """Returns False at the deadline."""
        if (remaining := deadline - time.monotonic()) <= 0:
            return False
        peer = self._peer
        handshake = asyncio.run_coroutine_threadsafe(
            self._p2p.transfer_channel.async_lazy_init_peer_connection(self.link, peer, peer, self._protocol.P2PInitSideMsg()), self._p2p.loop)
        try:
            self._address = handshake.result(remaining).peer_lookup_url
        except (concurrent.futures.TimeoutError, asyncio.TimeoutError):
            handshake.cancel()
            return False
        except Exception as error:
            raise RuntimeError(f"cannot connect to the destination {peer}, so nothing was transferred: {error}") from error
        return True


_by_backend: WeakKeyDictionary[P2PBackend, dict[str, Route]] = WeakKeyDictionary()


def to(protocol: ModuleType, p2p: P2PBackend, peer: str) -> Route:
    routes = _by_backend.setdefault(p2p, {})
    if peer not in routes:
        routes[peer] = Route(protocol, p2p, peer)
    return routes[peer]


@functools.cache
def _context() -> "zmq.Context[zmq.Socket]":
    """LMCache's shutdown waits for all sockets of its own context."""
    return zmq.Context()
