"""Ranks with paged memory, a network and a kvctrl in one event loop. A prompt is a string, with one character for each chunk."""

from __future__ import annotations

import asyncio
import threading
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import fakes
from kvctrl_lmcache._lmcache import CPU, CPUBackend, P2PBackend
from kvctrl_lmcache._peers import _lender, _reader
from kvctrl_lmcache._peers._network import Message, Network
from kvctrl_lmcache._sharing import _weights

KVCTRL = "kvctrl"
TIMEOUT_SECONDS = 600  # Only a test that shortens it reaches it.


@dataclass(frozen=True)
class Key:
    chunk_hash: str

    def to_string(self) -> str:
        return self.chunk_hash


class Page(fakes.Page):
    def __init__(self, address: int) -> None:
        super().__init__(references=0)
        self.address = address
        self.content = ""

    @property
    def can_evict(self) -> bool:
        return self.references == 1


class Pool:
    """A CPU cache that evicts its oldest chunks."""

    def __init__(self, size: int) -> None:
        self.pages = [Page(address) for address in range(size)]
        self.cpu_lock = threading.Lock()
        self.hot_cache: dict[Key, Page] = {}
        self.memory_allocator = SimpleNamespace(cpu_allocator=self)
        self.buffer_size = size * fakes.PAGE_BYTES
        self.use_hot = True

    @property
    def free_blocks(self) -> list[Page]:
        return [page for page in self.pages if not page.references]

    def allocate(self, *_: object, busy_loop: bool) -> Page | None:
        assert not busy_loop, "it would block the event loop"
        if not self.free_blocks and (victim := next((key for key, page in self.hot_cache.items() if page.can_evict), None)):
            self.hot_cache.pop(victim).ref_count_down()
        page = next(iter(self.free_blocks), None)
        if page:
            page.ref_count_up()
        return page

    def batched_submit_put_task(self, keys: list[Key], pages: list[Page]) -> None:
        for key, page in zip(keys, pages, strict=True):
            if self.hot_cache.setdefault(key, page) is page:
                page.ref_count_up()


class Rank:
    """It is also its own P2P backend, transfer channel and network."""

    def __init__(self, fleet: Fleet, name: str, size: int, checksum: str, number: int, timeout_seconds: float) -> None:
        self.fleet, self.name = fleet, name
        self.local_cpu_backend = Pool(size)
        self.weights = _weights.of(cast(CPUBackend, self.local_cpu_backend))
        self.weights.identity = _weights.Identity("settings", checksum)
        self.links: dict[str, Rank] = {}
        self.has_plugin = True
        self.lost_requests = 0  # how many of the next ones get no response
        self.late_responses = 0  # how many of the next ones it serves after the reader has given up
        self.before_transfer: Callable[[], Any] = mock.AsyncMock()
        self.transfers = 0
        self.loop, self.transfer_channel = asyncio.get_running_loop(), self
        self.full_size_shapes = self.dtypes = self.fmt = None
        self.engine = mock.Mock(config=SimpleNamespace(chunk_size=1, lookup_timeout_ms=1000 * timeout_seconds),
                                metadata=SimpleNamespace(model_name="model", kv_dtype="half", kv_shape=(1,), worker_id=number))
        self.engine.token_database.process_tokens = lambda tokens=(), hashes=(), offsets=(): [(0, 1, Key(str(value))) for value in tokens or hashes]
        self.engine.storage_manager = SimpleNamespace(
            local_cpu_backend=self.local_cpu_backend, get_active_storage_backends=lambda name: [(name, self)],
            batched_contains=lambda keys, _: (self.prefix([key.chunk_hash for key in keys]), {}))
        self.lmcache_worker = SimpleNamespace(lmcache_engine=self.engine, lmcache_instance_id=name, worker_id=number, controller_rep_url=KVCTRL)
        self.reader = _reader.Reader(self.engine, cast(P2PBackend, self), cast(Network, self))

    def store(self, prompt: str) -> None:
        for chunk in prompt:
            page = self.local_cpu_backend.allocate(busy_loop=False)
            assert page
            page.content = chunk
            self.local_cpu_backend.batched_submit_put_task([Key(chunk)], [page])
            page.ref_count_down()

    async def read(self, prompt: str, computed: int = 0) -> str:
        """Returns the cache's chunks after the read has ended."""
        request = uuid.uuid4().hex
        self.reader.start(request, cast(list[int], list(prompt)), computed)
        await until(lambda: not self.reader.is_reading(request))
        return self.chunks()

    def chunks(self) -> str:
        cache = self.local_cpu_backend.hot_cache
        assert all(key.chunk_hash == page.content for key, page in cache.items()), "a chunk has another one's contents"
        return "".join(key.chunk_hash for key in cache)

    def prefix(self, hashes: list[str]) -> int:
        return next((i for i, value in enumerate(hashes) if Key(value) not in self.local_cpu_backend.hot_cache), len(hashes))

    def held_pages(self) -> int:
        """Counts the references that are not the cache's own."""
        return sum(page.references for page in self.local_cpu_backend.pages) - len(self.local_cpu_backend.hot_cache)

    async def respond(self, request: Message) -> Any:
        if self.lost_requests:
            self.lost_requests -= 1
            raise asyncio.TimeoutError
        if not self.has_plugin:
            return {"type": "P2PErrorMsg"}
        message: Any = SimpleNamespace(**{"kvctrl_loan": "", "kvctrl_keys": [], **request})
        response = await _lender.serve_loan(cast(Any, Key), mock.AsyncMock(), cast(P2PBackend, self), message)
        if self.late_responses:
            self.late_responses -= 1
            raise asyncio.TimeoutError
        return response

    def connect(self, address: str) -> object:
        server = self.fleet if address == KVCTRL else self.fleet.ranks[address]
        return SimpleNamespace(call=lambda request, _: server.respond(request), close=lambda: None)

    async def shake_hands(self, peer: str, link: str) -> str:
        self.links[link] = self.fleet.ranks[peer]
        self.fleet.ranks[peer].links[link] = self
        return peer

    def remote_xfer_handler_exists(self, link: str) -> bool:
        return link in self.links

    def get_local_mem_indices(self, pages: list[Page]) -> list[int]:
        return [page.address for page in pages]

    async def async_batched_read(self, pages: list[Page], spec: Message) -> None:
        self.transfers += 1
        await self.before_transfer()
        for page, address in zip(pages, spec["remote_indexes"], strict=True):
            page.content = self.links[spec["sender_id"]].local_cpu_backend.pages[address].content


class Fleet:
    """It answers lookups as kvctrl does: the longest prefix wins, and then the oldest rank."""

    def __init__(self) -> None:
        self.ranks: dict[str, Rank] = {}
        self.lookups = 0
        self.is_silent = self.ignores_skip = False

    def add(self, name: str, prompt: str = "", size: int = 8, checksum: str = "weights", number: int = 0,
            timeout_seconds: float = TIMEOUT_SECONDS) -> Rank:
        rank = Rank(self, name, size, checksum, number, timeout_seconds)
        rank.store(prompt)
        self.ranks[name] = rank
        return rank

    async def respond(self, request: Message) -> Any:
        self.lookups += 1
        if self.is_silent:
            raise asyncio.TimeoutError
        excluded = [request["instance_id"], *([] if self.ignores_skip else request["kvctrl_skip"].split())]
        counts = [(rank.prefix(request["hashes"]), name) for name, rank in self.ranks.items() if name not in excluded]
        count, name = max(counts, key=lambda hit: hit[0], default=(0, ""))
        return {"layout_info": [[name, CPU, count, name]]}


async def until(condition: Callable[[], object]) -> None:
    deadline = asyncio.get_running_loop().time() + 60
    while not condition():
        assert asyncio.get_running_loop().time() < deadline, "the condition is never met"
        await asyncio.sleep(0.001)
