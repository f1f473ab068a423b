"""Copies chunks from one peer: it borrows their pages, pulls them, returns the loan, and keeps them only if that was still valid.

A transfer is never canceled, because NIXL may still write to its pages.
"""

import asyncio
import contextlib
import logging
import time
import uuid
from dataclasses import dataclass, field, replace

from .._cache import _cpu
from .._cache._eviction_holds import hold_for_transfer
from .._lmcache import Engine, Entry, Key, P2PBackend
from .._moves import _compatibility, _transfer
from .._reports import _counting
from .._sharing import _weights
from . import _handshake, _lender, _links, _metrics, _stores
from ._idle import IdleConnection
from ._network import Connection, Message, Network

PAUSE_SECONDS = 30.0
OFFER_SHARE = 1 / 3  # of lookup_timeout_ms

_logger = logging.getLogger(__package__)


class Refused(Exception):
    """The peer is healthy, but its chunks are of no use to this rank."""


@dataclass(frozen=True)
class Need:
    """What a request wants from a read."""

    keys: list[Key]
    known: int  # A prefix of at most this many chunks is not worth a read.
    may_store: bool  # whether the request would store the chunks that it computes
    deadline: float
    lossy_peers: set[str] = field(default_factory=set)  # those that have turned out to hold a lossy copy


class Peer:
    """Only the event loop of the P2P backend uses it."""

    def __init__(self, address: str, engine: Engine, p2p: P2PBackend, network: Network) -> None:
        self._address = address
        self._engine = engine
        self._p2p = p2p
        self._cpu = p2p.local_cpu_backend
        self._network = network
        self._timeout_seconds = engine.config.lookup_timeout_ms / 1000
        self._link = uuid.uuid4().hex  # It is random, because addresses can be reused.
        self._request_address: str | None = None  # None unless the last handshake and all reads since have succeeded
        self._idle: IdleConnection[Connection] = IdleConnection(p2p.loop)  # to that address
        self._is_reading = False  # A frozen peer ties up the pages of only one read.
        self._is_overdue = False  # The running read has exceeded the timeout.
        self._is_settled = asyncio.Event()  # The running read has ended, or is overdue.
        self._has_failed = False  # in the last read
        self._paused_until = 0.0
        self._logged_reason = ""

    def is_skipped(self) -> bool:
        """After a failure, only one request waits to see whether the peer has recovered."""
        return self._is_overdue or self._is_reading and self._has_failed or time.monotonic() < self._paused_until

    async def read(self, need: Need) -> None:
        """Adds as much of a prompt to the CPU cache as it can. It gives up if other reads from this peer fail, or take until the deadline."""
        try:
            while self._is_reading and not self.is_skipped():
                await asyncio.wait_for(self._is_settled.wait(), need.deadline - time.monotonic())
        except asyncio.TimeoutError:
            _metrics.record(_metrics.TIMEOUT)
            return
        present = _cpu.acquire_prefix(self._cpu, need.keys)
        release = hold_for_transfer(self._cpu, present)  # Otherwise, the new chunks could evict them.
        try:
            if len(present) < len(need.keys) and not self.is_skipped():
                await self._attempt(replace(need, keys=need.keys[len(present):], known=max(need.known - len(present), 0)))
        finally:
            release()

    async def _attempt(self, need: Need) -> None:
        """Runs one read, and counts it exactly once."""
        start, size = time.monotonic(), 0
        timer = self._p2p.loop.call_later(self._timeout_seconds, self._declare_overdue)
        self._is_reading = True
        self._is_settled.clear()
        try:
            size = await self._copy(need)
            result = _metrics.HIT if size else _metrics.MISS
            self._has_failed = False
            self._logged_reason = ""
        except Refused as refusal:
            self._has_failed = False
            result = _metrics.REFUSED
            self._pause(str(refusal))
        except Exception as error:
            is_timeout = isinstance(error, asyncio.TimeoutError)
            result = _metrics.TIMEOUT if is_timeout else _metrics.FAILED
            self._has_failed = True
            self._request_address = None  # The peer may have restarted with another port.
            self._pause(f"it does not respond; {_links.ADVICE}" if is_timeout else str(error))
        finally:
            timer.cancel()
            self._is_reading = False
            self._is_settled.set()
        if not self._is_overdue:
            _metrics.record(result, size, time.monotonic() - start)
        self._is_overdue = False

    def _declare_overdue(self) -> None:
        self._pause("a read has taken longer than lookup_timeout_ms")
        self._is_overdue = True
        self._is_settled.set()
        _metrics.record(_metrics.TIMEOUT)

    def _pause(self, reason: str) -> None:
        if not self._is_overdue:  # The pause began when the request stopped waiting.
            self._paused_until = time.monotonic() + PAUSE_SECONDS
        if reason != self._logged_reason:  # An engine with another model refuses for as long as it runs.
            _logger.warning("kvctrl-lmcache skips the peer %s for %d s: %s", self._address, PAUSE_SECONDS, reason)
        self._logged_reason = reason

    async def _copy(self, need: Need) -> int:
        """Returns the number of bytes that it has added to the cache."""
        keys = need.keys[:_cpu.spare_room(self._cpu, len(need.keys))]
        if len(keys) <= need.known:
            return 0
        description = _lender.describe(self._engine)
        offer = await self._borrow({"kvctrl_reader": description, "kvctrl_keys": [key.to_string() for key in keys]})
        if offer.get(_lender.HAS_LOSSY_REST):
            need.lossy_peers.add(self._address)
        if not offer["loan"]:
            return 0
        with contextlib.ExitStack() as holds:
            try:
                pages = await self._pull(offer["addresses"], need.known, holds)
            except Exception:
                with contextlib.suppress(asyncio.TimeoutError):  # The loan then expires.
                    await self._call({"kvctrl_loan": offer["loan"]}, self._timeout_seconds * OFFER_SHARE)
                raise
            check_loan(await self._call({"kvctrl_loan": offer["loan"]}, self._timeout_seconds))
            if not pages:
                return 0
            keys, identity = keys[:len(pages)], _compatibility.weights_in(description)
            with _weights.of(self._cpu).accepting(identity, "the peer"):  # The weights may have changed during the transfer.
                self._cpu.batched_submit_put_task(keys, pages)
            _counting.mark_from_peer(self._engine, keys)
            if need.may_store:
                _stores.start(self._engine, identity, keys)
            return sum(page.get_physical_size() for page in pages)

    async def _pull(self, addresses: list[int], known: int, holds: contextlib.ExitStack) -> list[Entry]:
        """Returns the pages that it has filled, or none if they would not exceed the known chunks. Closing holds releases them."""
        if len(addresses) <= known:
            return []
        async with _links.transferring(self._p2p.transfer_channel, self._link, self._timeout_seconds):
            pages = _cpu.prefix(self._allocate() for _ in addresses)
            holds.callback(hold_for_transfer(self._cpu, pages))
            if len(pages) <= known:
                return []
            await _transfer.pull(self._p2p, self._link, addresses[:len(pages)], pages)
            return pages

    def _allocate(self) -> Entry | None:
        return self._cpu.allocate(self._p2p.full_size_shapes, self._p2p.dtypes, self._p2p.fmt, busy_loop=False)

    async def _borrow(self, request: Message) -> Message:
        if self._request_address is None or not self._p2p.transfer_channel.remote_xfer_handler_exists(self._link):
            await self._shake_hands()
        offer = await self._call(request, self._timeout_seconds * OFFER_SHARE)
        if offer.get("refusal") == _lender.UNKNOWN_READER:
            await self._shake_hands()
            offer = await self._call(request, self._timeout_seconds * OFFER_SHARE)
        if "loan" not in offer:
            raise Refused(offer.get("refusal", f"it {_compatibility.UNREPAIRED}"))
        return offer

    async def _shake_hands(self) -> None:
        """It may outlast the request, so that a slow one still serves later reads."""
        self._idle.close()
        self._request_address = await asyncio.wait_for(self._network.shake_hands(self._address, self._link), _handshake.SECONDS)

    async def _call(self, fields: Message, seconds: float) -> Message:
        """To a peer that cannot lend, every request looks like LMCache's own read of no chunks."""
        assert self._request_address is not None
        request = {"type": "BatchedLookupAndGetMsg", "lookup_id": "kvctrl-read", "receiver_id": self._link, "keys": [], "mem_indexes": []}
        connection = self._idle.take() or self._network.connect(self._request_address)
        try:
            response = await connection.call({**request, **fields}, seconds)
        except BaseException:
            connection.close()
            raise
        self._idle.keep(connection)
        return response


def check_loan(response: Message) -> None:
    """After a loan has expired, its pages can hold another prompt."""
    if not response.get("was_valid"):
        raise RuntimeError("its loan expired before the transfer ended")
