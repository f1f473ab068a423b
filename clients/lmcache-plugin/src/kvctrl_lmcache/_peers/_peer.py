"""Copies chunks from one peer: it borrows their pages, pulls them, returns the loan, and keeps them only if that was still valid.

A transfer is never canceled, because NIXL may still write to its pages.
"""

import asyncio
import contextlib
import logging
import time
import uuid
from dataclasses import dataclass

from .._cache import _cpu
from .._cache._eviction_holds import hold_for_transfer
from .._lmcache import Engine, Entry, Key, P2PBackend
from .._moves import _compatibility, _transfer
from .._sharing import _weights
from . import _lender, _metrics
from ._network import RESPONSE_SHARE, Message, Network

PAUSE_SECONDS = 30.0
HANDSHAKE_SECONDS = 15.0  # It may outlast the request, so that a slow one still serves later reads.

_logger = logging.getLogger(__package__)


class Refused(Exception):
    """The peer is healthy, but its chunks are of no use to this rank."""


@dataclass(frozen=True)
class Link:
    """A connection to one process, whose memory a handshake has mapped. Its ID is random, because addresses can be reused."""

    id: str
    address: str  # for requests


class Peer:
    """Only the event loop of the P2P backend uses it."""

    def __init__(self, address: str, engine: Engine, p2p: P2PBackend, network: Network) -> None:
        self._address = address
        self._engine = engine
        self._p2p = p2p
        self._cpu = p2p.local_cpu_backend
        self._network = network
        self._timeout_seconds = engine.config.lookup_timeout_ms / 1000
        self._read_lock = asyncio.Lock()  # A frozen peer ties up the pages of only one read.
        self._link: Link | None = None
        self._has_failed = False  # in the last read
        self._paused_until = 0.0
        self._is_overdue = False  # The running read has exceeded the timeout.
        self._logged_reason = ""

    def is_skipped(self) -> bool:
        return self._is_overdue or time.monotonic() < self._paused_until

    async def read(self, keys: list[Key], known: int, deadline: float) -> None:
        """Adds as much of a prompt to the CPU cache as it can, if that exceeds the known chunks, which the engine already has.

        It gives up if other reads from this peer take until the deadline.
        """
        try:
            await asyncio.wait_for(self._read_lock.acquire(), deadline - time.monotonic())
        except asyncio.TimeoutError:
            _metrics.record(_metrics.TIMEOUT)
            return
        present = _cpu.acquire_prefix(self._cpu, keys)
        release = hold_for_transfer(self._cpu, present)  # Otherwise, the new chunks could evict them.
        try:
            if len(present) < len(keys) and not self.is_skipped():
                await self._attempt(keys[len(present):], max(known - len(present), 0))
        finally:
            release()
            self._read_lock.release()

    async def _attempt(self, keys: list[Key], known: int) -> None:
        """Runs one read, and counts it exactly once."""
        start, size = time.monotonic(), 0
        timer = self._p2p.loop.call_later(self._timeout_seconds, self._declare_overdue)
        try:
            size = await self._copy(keys[:_cpu.spare_room(self._cpu, len(keys))], known)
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
            if self._has_failed:  # The peer may have restarted with another port. One failure is no reason, as LMCache never frees a link.
                self._link = None
            self._has_failed = True
            self._pause("it does not respond" if is_timeout else str(error))
        finally:
            timer.cancel()
        if not self._is_overdue:
            _metrics.record(result, size, time.monotonic() - start)
        self._is_overdue = False

    def _declare_overdue(self) -> None:
        self._is_overdue = True
        self._pause("a read has taken longer than lookup_timeout_ms")
        _metrics.record(_metrics.TIMEOUT)

    def _pause(self, reason: str) -> None:
        self._paused_until = time.monotonic() + PAUSE_SECONDS
        if reason != self._logged_reason:  # An engine with another model refuses for as long as it runs.
            _logger.warning("kvctrl-lmcache skips the peer %s for %d s: %s", self._address, PAUSE_SECONDS, reason)
        self._logged_reason = reason

    async def _copy(self, keys: list[Key], known: int) -> int:
        """Returns the number of bytes that it has added to the cache."""
        if len(keys) <= known:
            return 0
        description = _lender.describe(self._engine)
        link, offer = await self._borrow({"kvctrl_reader": description, "kvctrl_keys": [key.to_string() for key in keys]})
        if not offer["loan"]:
            return 0
        addresses = offer["addresses"] if len(offer["addresses"]) > known else []
        pages = _cpu.prefix(self._allocate() for _ in addresses)
        release = hold_for_transfer(self._cpu, pages)
        try:
            if pages:
                await self._pull(link, addresses[:len(pages)], pages)
            # The peer answers one request at a time, and may be receiving a move.
            check_loan(await self._call(link, {"kvctrl_loan": offer["loan"]}, self._timeout_seconds))
            weights = _weights.of(self._cpu)
            with weights.accepting(_compatibility.weights_in(description), "the peer"):  # They may have changed during the transfer.
                if not weights.is_original:
                    return 0
                self._cpu.batched_submit_put_task(keys[:len(pages)], pages)
            return sum(page.get_physical_size() for page in pages)
        finally:
            release()

    async def _pull(self, link: Link, addresses: list[int], pages: list[Entry]) -> None:
        try:
            await _transfer.pull(self._p2p, link.id, addresses, pages)
        except Exception:
            self._link = None  # NIXL drops a peer after an error.
            raise

    def _allocate(self) -> Entry | None:
        return self._cpu.allocate(self._p2p.full_size_shapes, self._p2p.dtypes, self._p2p.fmt, busy_loop=False)

    async def _borrow(self, request: Message) -> tuple[Link, Message]:
        link = self._link or await self._shake_hands()
        offer = await self._ask_for_offer(link, request)
        if offer.get("refusal") == _lender.UNKNOWN_READER:
            link = await self._shake_hands()
            offer = await self._ask_for_offer(link, request)
        if "loan" not in offer:
            raise Refused(offer.get("refusal", "it has no engine plugin, or one older than 0.15.0"))
        return link, offer

    async def _shake_hands(self) -> Link:
        link_id = uuid.uuid4().hex
        address = await asyncio.wait_for(self._network.shake_hands(self._address, link_id), HANDSHAKE_SECONDS)
        self._link = Link(link_id, address)
        return self._link

    async def _ask_for_offer(self, link: Link, request: Message) -> Message:
        """Asks twice, because an idle LMCache reopens its socket regularly, and drops what arrives meanwhile."""
        with contextlib.suppress(asyncio.TimeoutError):
            return await self._call(link, request, self._timeout_seconds * RESPONSE_SHARE)
        return await self._call(link, request, self._timeout_seconds * RESPONSE_SHARE)

    async def _call(self, link: Link, fields: Message, seconds: float) -> Message:
        """To a peer that cannot lend, every request looks like LMCache's own read of no chunks."""
        request = {"type": "BatchedLookupAndGetMsg", "lookup_id": "kvctrl-read", "receiver_id": link.id, "keys": [], "mem_indexes": []}
        with contextlib.closing(self._network.connect(link.address)) as connection:
            return await connection.call({**request, **fields}, seconds)


def check_loan(response: Message) -> None:
    """After a loan has expired, its pages can hold another prompt."""
    if not response.get("was_valid"):
        raise RuntimeError("its loan expired before the transfer ended")
