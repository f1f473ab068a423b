"""A rank's side of a read. It answers the scheduler, and tries the peers that kvctrl names until one has delivered."""

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, cast
from weakref import WeakKeyDictionary

from .._cache import _cpu, _notes
from .._lmcache import CPU, DISK, P2P, Engine, P2PBackend
from .._moves import _transfer
from . import _deferral, _metrics
from ._locator import Locator
from ._network import Network
from ._peer import Need, Peer

MAX_LEAKED_SHARE = 0.25  # of the CPU cache. Reads repeat by themselves, so failing transfers could otherwise use all of it up.

_logger = logging.getLogger(__package__)


@dataclass
class _Read:
    need: Need
    present: int  # the number of chunks that the request could load without it
    is_running: bool = True
    has_answer: bool = False  # kvctrl has named a peer, or the read has ended
    has_delivered: bool = False


class Reader:
    """The thread of the lookup server calls its methods, and its coroutines run on the event loop of the P2P backend."""

    def __init__(self, engine: Engine, p2p: P2PBackend, network: Network) -> None:
        self._engine = engine
        self._p2p = p2p
        self._cpu = p2p.local_cpu_backend
        self._network = network
        self._timeout_seconds = engine.config.lookup_timeout_ms / 1000
        self._locator = Locator(p2p.lmcache_worker, network, self._timeout_seconds)
        self._reads: dict[str, _Read] = {}  # by request
        self._peers: dict[str, Peer] = {}  # by address
        self._is_disabled = False
        _metrics.record(_metrics.STARTED)

    def start(self, request: str, hashes: list[int], hit: int, known: int, may_store: bool) -> bool:
        """Starts a read, unless it cannot pay. The lookup has found `hit` chunks, and the engine would not load at most `known`."""
        now = time.monotonic()
        self._reads = {name: read for name, read in self._reads.items() if read.is_running or now < read.need.deadline}
        if not self._may_read() or self._is_stalled():
            return False
        chunks = self._engine.token_database.process_tokens(hashes=hashes, offsets=[self._engine.config.chunk_size] * len(hashes))
        keys = [key for _, _, key in chunks]
        local, _ = self._engine.storage_manager.batched_contains(keys[:hit], [CPU, DISK]) if hit else (0, None)
        if local > known:  # The engine loads these chunks anyway, so the read must add the minimum to them.
            known = local + max(self._engine.config.min_retrieve_tokens - 1, 0) // self._engine.config.chunk_size
        if known >= len(keys):
            return False
        self._reads[request] = read = _Read(Need(keys, known, may_store, now + self._timeout_seconds), local)
        asyncio.run_coroutine_threadsafe(self._run(read), self._p2p.loop)
        return True

    def poll(self) -> tuple[list[str], list[str]]:
        """Returns the requests that are worth waiting for, and those whose reads have ended with new chunks since the last call."""
        reads, self._reads = self._reads, {name: read for name, read in self._reads.items() if read.is_running}
        delivered = [name for name, read in reads.items() if name not in self._reads and read.has_delivered]
        return [] if self._is_stalled() else list(self._reads), delivered

    def _is_stalled(self) -> bool:
        """Reports whether something blocks the event loop, which would have given up on kvctrl long before a read's deadline."""
        now = time.monotonic()
        return any(now > read.need.deadline and not read.has_answer for read in self._reads.values())

    def _may_read(self) -> bool:
        if not self._is_disabled and self._has_leaked_too_much():
            _logger.warning("kvctrl-lmcache: this engine does not read from peers until it restarts, because failed transfers have "
                            "reserved a quarter of its CPU cache")
            self._is_disabled = True
        is_active = any(self._engine.storage_manager.get_active_storage_backends(P2P))  # not during a full sync
        return is_active and self._cpu.use_hot and self._engine.is_healthy() and not self._is_disabled and not self._locator.is_paused()

    def _has_leaked_too_much(self) -> bool:
        return _transfer.leaked_bytes() >= MAX_LEAKED_SHARE * _cpu.capacity(self._cpu)

    async def _run(self, read: _Read) -> None:
        try:
            await self._try_peers(read)
        except Exception:
            _logger.exception("kvctrl-lmcache: a read from peers has failed")
        finally:
            read.has_delivered = _cpu.count_prefix(self._cpu, read.need.keys) > read.present  # perhaps through another request's read
            read.has_answer, read.is_running = True, False

    async def _try_peers(self, read: _Read) -> None:
        need, keys = read.need, read.need.keys
        while time.monotonic() < need.deadline and not self._has_leaked_too_much():
            # A lookup ignores chunks in memory that follow one on disk, so a read begins where the prefix in memory ends.
            first = _cpu.count_prefix(self._cpu, keys)
            if first == len(keys):
                return
            skipped = need.lossy_peers.union(address for address, peer in self._peers.items() if peer.is_skipped())
            address, count = await self._locator.find(keys[first:], skipped)
            if first + count <= max(first, need.known) or address in skipped:
                return
            if address not in self._peers:
                self._peers[address] = Peer(address, self._engine, self._p2p, self._network)
            peer = self._peers[address]
            if peer.is_skipped():
                return
            read.has_answer = True
            await peer.read(replace(need, keys=keys[:first + count]))
            if not peer.is_skipped() and address not in need.lossy_peers:
                return


_by_engine: WeakKeyDictionary[Engine, Reader] = WeakKeyDictionary()


def answer_scheduler(create_network: Callable[[P2PBackend], Network], original: Callable[..., int], engine: Engine, *args: Any, **kwargs: Any) -> int:
    """Wraps the engine's lookup. It adds the notes that _deferral expects."""
    parameters = dict(kwargs.get("request_configs") or {})
    plan, is_poll = parameters.pop(_deferral.READ, None), parameters.pop(_deferral.POLL, False)
    if not plan and not is_poll:
        return original(engine, *args, **kwargs)
    hit = 0 if is_poll else original(engine, *args, **kwargs | {"request_configs": parameters or None})
    try:
        if engine not in _by_engine:
            p2p = cast(P2PBackend, engine.storage_manager.storage_backends[P2P])
            _by_engine[engine] = Reader(engine, p2p, create_network(p2p))
        reader, request = _by_engine[engine], kwargs["lookup_id"]
        if is_poll:
            reading, delivered = reader.poll()
            _notes.add(_deferral.READING, reading)
            _notes.add(_deferral.DELIVERED, delivered)
        elif reader.start(request, kwargs["hashes"][:plan["wanted"]], hit // engine.config.chunk_size, plan["known"], plan["may_store"]):
            _notes.add(_deferral.READING, [request])
            engine.lookup_unpin(request)  # Otherwise, the waiting requests could hold the whole cache.
    except Exception:  # LMCache would not respond, and the scheduler would stop until its timeout.
        _logger.exception("kvctrl-lmcache cannot read from peers")
    return hit
