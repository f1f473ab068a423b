"""A rank's NIXL connections to its peers, for reads and moves in both directions.

A link is an ID under which a handshake has mapped a peer's memory. All links to one process share a connection.

NIXL keeps a failed connection, and reuses it in later handshakes. It reports the failure only to a transfer, whose pages are then
unusable for a while. A probe therefore precedes a transfer, unless one has just succeeded: it reads one byte, reconnects if that
fails, and forgets the peer if it fails again. Two rules limit when a connection is closed:

1. Never during a transfer or a probe, because NIXL cannot cancel them.
2. Never while it works, because that can break the peer's end, and with it the peer's transfers.
"""

import asyncio
import ctypes
import logging
import time
import uuid
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary

from .._lmcache import Descriptors, TransferChannel
from . import _nixl

ADVICE = "engines must be able to reach each other on all ports"
SWEEP_SECONDS = 60.0  # between the probes that find departed peers
ABANDONED_SECONDS = 60.0  # after which a handshake will not be completed
CONNECT_SECONDS = 8.0  # for the first probe of a connection
TRUST_SECONDS = 1.0  # for which a probe vouches for its connection
MAX_POLL_SECONDS = 0.05

_logger = logging.getLogger(__package__)


@dataclass
class _Connection:
    id: bytes
    metadata: bytes  # of the peer's NIXL agent. It is unique to its process.
    agent: bytes  # the name under which NIXL knows that agent
    peer: str  # its address, for messages
    greeted_at: float = 0.0  # when the last handshake began
    pages: Descriptors | None = None  # None until a handshake has been completed
    has_worked: bool = False  # since it was opened
    trusted_until: float = 0.0
    transfers: set[str] = field(default_factory=set)  # the links on which one is running
    probe: "asyncio.Task[str | None] | None" = None


class Links:
    """Only the event loop of the P2P backend uses it."""

    def __init__(self, channel: TransferChannel) -> None:
        self._agent = channel.nixl_agent
        self._handles = channel.remote_xfer_handlers_dict  # by link. LMCache's transfers look them up there.
        self._connections: dict[bytes, _Connection] = {}  # by ID
        self._by_link: dict[str, _Connection] = {}
        self._scratch = ctypes.create_string_buffer(1)  # Probes read into it.
        self._agent.register_memory([(ctypes.addressof(self._scratch), 1, 0, "")], "DRAM")

    def connect(self, metadata: bytes, peer: str) -> bytes:
        """Begins to connect to a process, unless it is known, and returns the connection's ID."""
        if metadata == self._agent.get_agent_metadata():
            raise RuntimeError("the engine has reached itself; give each engine its own p2p_host or ports")
        connection = next((known for known in self._connections.values() if known.metadata == metadata), None)
        try:
            if connection is None:
                connection = _Connection(uuid.uuid4().bytes, metadata, _nixl.add_agent(self._agent, metadata), peer)
                self._connections[connection.id] = connection
            elif not self._agent.check_remote_metadata(connection.agent):  # NIXL has dropped the agent, which invalidates the handles.
                self._reconnect(connection)
        except Exception as error:
            if type(error).__name__ == "nixlRemoteDisconnectError":
                raise ConnectionError(f"NIXL cannot reach {peer}: {error}; {ADVICE}") from error
            raise
        connection.greeted_at = time.monotonic()
        return connection.id

    def add(self, link: str, connection_id: bytes, pages: Descriptors) -> None:
        """Completes a handshake."""
        connection = self._connections.get(connection_id)
        if connection is None:
            raise ConnectionError(f"the connection was lost during the handshake; {ADVICE}")
        if self._by_link.get(link) is connection:
            return
        self._unmap(link)  # The peer has restarted.
        connection.pages = pages
        self._map(link, connection)

    @asynccontextmanager
    async def transferring(self, link: str, seconds: float) -> AsyncIterator[None]:
        connection = self._by_link.get(link)
        if connection is None:
            raise ConnectionError(f"the connection was lost; {ADVICE}")
        if link in connection.transfers:  # A frozen peer ties up the pages of only one transfer.
            raise RuntimeError(f"an earlier transfer with {connection.peer} has not ended")
        if time.monotonic() >= connection.trusted_until:
            probe = self._start_probe(connection)
            await asyncio.wait([probe], timeout=seconds)
            if failure := probe.result() if probe.done() else "it does not respond":
                raise ConnectionError(f"NIXL cannot reach {connection.peer}: {failure}; {ADVICE}")
        if self._by_link.get(link) is not connection or link in connection.transfers:
            raise RuntimeError(f"{connection.peer} has restarted, or has begun another transfer")
        connection.transfers.add(link)
        try:
            yield
        except BaseException:
            connection.trusted_until = 0
            raise
        finally:
            connection.transfers.remove(link)

    def sweep(self) -> None:
        """Frees what departed peers and abandoned handshakes have left behind."""
        for connection in list(self._connections.values()):
            if connection.pages is None:
                if time.monotonic() - connection.greeted_at > ABANDONED_SECONDS:
                    self._forget(connection, "it has not completed its handshake")
            elif not connection.transfers:
                self._start_probe(connection)

    def _start_probe(self, connection: _Connection) -> "asyncio.Task[str | None]":
        if connection.probe is None or connection.probe.done():
            connection.trusted_until = 0  # No transfer may begin while the probe can close the connection.
            connection.probe = asyncio.create_task(self._probe(connection))
        return connection.probe

    async def _probe(self, connection: _Connection) -> str | None:
        """Returns None if the connection works, and otherwise the reason why it has forgotten the peer."""
        try:
            await self._read_byte(connection)
            return None
        except Exception as error:
            _logger.debug("kvctrl-lmcache reconnects to the peer %s: %s", connection.peer, error)
        while connection.transfers:  # They fail too.
            await asyncio.sleep(MAX_POLL_SECONDS)
        try:
            self._reconnect(connection)
            await self._read_byte(connection)
            return None
        except Exception as error:
            reason = str(error) or type(error).__name__
        self._forget(connection, reason)
        return reason

    async def _read_byte(self, connection: _Connection) -> None:
        assert connection.pages is not None
        address, _, device = connection.pages[0]
        local = self._agent.get_xfer_descs([(ctypes.addressof(self._scratch), 1, 0)], "DRAM")
        remote = type(connection.pages)(connection.pages.getType(), [(address, 1, device)])
        handle = self._agent.initialize_xfer("READ", local, remote, connection.agent)
        try:
            start = time.monotonic()
            deadline = start + CONNECT_SECONDS
            state = self._agent.transfer(handle)
            while state == "PROC":
                # A timer takes at least a millisecond, which is longer than the round trip to a healthy peer.
                waited = time.monotonic() - start
                await asyncio.sleep(0 if waited < 0.001 else min(waited / 4, MAX_POLL_SECONDS))
                state = self._agent.check_xfer_state(handle)
                if state == "PROC" and not connection.has_worked and time.monotonic() > deadline:
                    await asyncio.to_thread(_nixl.abort_sockets, connection.metadata)
                    deadline = time.monotonic() + CONNECT_SECONDS
        finally:
            self._agent.release_xfer_handle(handle)
        if state != "DONE":
            raise ConnectionError("the probe has failed")
        connection.has_worked, connection.trusted_until = True, time.monotonic() + TRUST_SECONDS

    def _reconnect(self, connection: _Connection) -> None:
        links = self._disconnect(connection)
        connection.agent = _nixl.add_agent(self._agent, connection.metadata)
        for link in links:
            self._map(link, connection)

    def _forget(self, connection: _Connection, reason: str) -> None:
        _logger.warning("kvctrl-lmcache has lost the peer %s: %s. If it is still running, check the network: %s", connection.peer, reason, ADVICE)
        del self._connections[connection.id]
        self._disconnect(connection)

    def _disconnect(self, connection: _Connection) -> list[str]:
        """Returns the links that it has removed. Their handles point into what NIXL frees with the agent."""
        connection.has_worked, connection.trusted_until = False, 0
        links = [link for link, other in self._by_link.items() if other is connection]
        for link in links:
            self._unmap(link)
        if self._agent.check_remote_metadata(connection.agent):  # NIXL drops an agent by itself after some errors.
            self._agent.remove_remote_agent(connection.agent)
        return links

    def _map(self, link: str, connection: _Connection) -> None:
        assert connection.pages is not None
        self._handles[link] = self._agent.prep_xfer_dlist(connection.agent, connection.pages)
        self._by_link[link] = connection

    def _unmap(self, link: str) -> None:
        if self._by_link.pop(link, None):
            self._agent.release_dlist_handle(self._handles.pop(link))


_by_channel: WeakKeyDictionary[TransferChannel, Links] = WeakKeyDictionary()


def of(channel: TransferChannel) -> Links:
    if channel not in _by_channel:
        _by_channel[channel] = Links(channel)
    return _by_channel[channel]


def transferring(channel: TransferChannel, link: str, seconds: float) -> AbstractAsyncContextManager[None]:
    """Encloses a transfer and the allocation of its pages. It raises an error unless a probe succeeds within the time."""
    if not hasattr(channel, "nixl_agent"):  # LMCache's channel mock_memory has no connections.
        return nullcontext()
    return of(channel).transferring(link, seconds)
