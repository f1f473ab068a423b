"""A fake fleet for the tests of peer reads: ranks with paged memory, their network and kvctrl, in one event loop.

A prompt is a string, with one character for each chunk.
"""

from __future__ import annotations

import asyncio
import threading
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

import fake_nixl
import fakes
from kvctrl_lmcache._lmcache import CPU, DISK, CPUBackend, P2PBackend
from kvctrl_lmcache._peers import _handshake, _lender, _reader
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
        self.hot_cache: dict[Key, Page] = fakes.no_chunks()
        self.memory_allocator = SimpleNamespace(cpu_allocator=self)
        self.buffer_size = size * fakes.PAGE_BYTES
        self.use_hot = True

    @property
    def free_blocks(self) -> list[Page]:
        return [page for page in self.pages if not page.references]

    def allocate(self, *_: object, busy_loop: bool) -> Page | None:
        assert not busy_loop, "it would block the event loop"
        if not self.free_blocks:
            self._evict_oldest()
        page = next(iter(self.free_blocks), None)
        if page:
            page.ref_count_up()
        return page

    def _evict_oldest(self) -> None:
        for key, page in self.hot_cache.items():
            if page.can_evict:
                del self.hot_cache[key]
                page.ref_count_down()
                return

    def batched_submit_put_task(self, keys: list[Key], pages: list[Page]) -> None:
        for key, page in zip(keys, pages, strict=True):
            if key not in self.hot_cache:
                self.hot_cache[key] = page
                page.ref_count_up()


class Rank:
    """A worker that runs the plugin's real reader and lender.

    The same object also stands in for the worker's P2P backend, transfer channel and network.
    """

    def __init__(self, fleet: Fleet, name: str, size: int, checksum: str, number: int, timeout_seconds: float) -> None:
        self.fleet, self.name = fleet, name
        self.local_cpu_backend = Pool(size)
        self.weights = _weights.of(cast(CPUBackend, self.local_cpu_backend))
        self.weights.identity = _weights.Identity("settings", checksum)
        self.stores: dict[str, str] = {DISK: ""}  # the chunks in each location other than the CPU cache
        self.connections: list[mock.Mock] = []  # those that it has opened to its peers
        self.transfers = 0  # the number of transfers that this rank has started

        # Tests set these to inject faults.
        self.has_plugin = True
        self.lost_requests = 0  # This many of the next requests get no response.
        self.late_responses = 0  # This many of the next requests are served after the reader has given up.
        self.before_transfer: Callable[[], Any] = mock.AsyncMock()

        # The attributes of LMCache's transfer channel.
        self.nixl_agent = fake_nixl.Agent(fleet.agents)
        self.nixl_wrapper = SimpleNamespace(xfer_descs=fake_nixl.Descriptors("DRAM", [(0, 1, 0)]))
        self.remote_xfer_handlers_dict: dict[str, fake_nixl.Handle] = {}
        self.peer_lookup_url = name

        # The attributes of LMCache's P2P backend.
        self.loop = asyncio.get_running_loop()
        self.transfer_channel = self
        self.full_size_shapes = self.dtypes = self.fmt = None
        self.engine = self._new_engine(number, timeout_seconds)
        self.lmcache_worker = SimpleNamespace(
            lmcache_engine=self.engine, lmcache_instance_id=name, worker_id=number, controller_rep_url=KVCTRL)

        self.reader = _reader.Reader(self.engine, cast(P2PBackend, self), cast(Network, self))

    def _new_engine(self, number: int, timeout_seconds: float) -> mock.Mock:
        """Returns an LMCache engine in which each token is a chunk, and is also that chunk's hash."""
        def process_tokens(tokens: Any = (), hashes: Any = (), offsets: Any = ()) -> list[tuple[int, int, Key]]:
            return [(0, 1, Key(str(value))) for value in tokens or hashes]

        def batched_contains(keys: list[Key], locations: list[str]) -> tuple[int, dict[str, object]]:
            stored = "".join(self.chunks() if name == CPU else self.stores[name] for name in locations)
            return next((i for i, key in enumerate(keys) if key.chunk_hash not in stored), len(keys)), {}

        def batched_put(_keys: list[Key], pages: list[Page], location: str) -> None:
            for page in pages:
                self.stores[location] += page.content
                page.ref_count_down()

        engine = mock.Mock(
            config=SimpleNamespace(chunk_size=1, lookup_timeout_ms=1000 * timeout_seconds, min_retrieve_tokens=0),
            store_location=None,
            lmcache_worker=None,
            metadata=SimpleNamespace(model_name="model", kv_dtype="half", kv_shape=(1,), worker_id=number),
        )
        engine.token_database.process_tokens = process_tokens
        engine.storage_manager = SimpleNamespace(
            local_cpu_backend=self.local_cpu_backend,
            get_active_storage_backends=lambda location: [(name, self) for name in ([location] if location else [CPU, *self.stores])],
            batched_put=batched_put,
            batched_contains=batched_contains,
        )
        return engine

    def store(self, prompt: str) -> None:
        for chunk in prompt:
            page = self.local_cpu_backend.allocate(busy_loop=False)
            assert page
            page.content = chunk
            self.local_cpu_backend.batched_submit_put_task([Key(chunk)], [page])
            page.ref_count_down()

    async def read(self, prompt: str, known: int = 0, may_store: bool = False) -> str:
        """Returns the cache's chunks after the read has ended."""
        request = uuid.uuid4().hex
        self.start(request, prompt, known, may_store)
        await until(lambda: request not in self.reader.poll()[0])
        return self.chunks()

    def start(self, request: str, prompt: str, known: int = 0, may_store: bool = False) -> bool:
        return self.reader.start(request, cast(list[int], list(prompt)), self.prefix(list(prompt)), known, may_store)

    def chunks(self) -> str:
        cache = self.local_cpu_backend.hot_cache
        assert all(key.chunk_hash == page.content for key, page in cache.items()), "a chunk has another one's contents"
        return "".join(key.chunk_hash for key in cache)

    def prefix(self, hashes: list[str]) -> int:
        """Returns the length of the cached prefix, in chunks."""
        for i, chunk_hash in enumerate(hashes):
            if Key(chunk_hash) not in self.local_cpu_backend.hot_cache:
                return i
        return len(hashes)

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
        response: Any = await _lender.serve_loan(cast(Any, Key), mock.AsyncMock(), cast(P2PBackend, self), message)
        if self.late_responses:
            self.late_responses -= 1
            raise asyncio.TimeoutError
        return response

    def connect(self, address: str) -> object:
        def server() -> Fleet | Rank:
            return self.fleet if address == KVCTRL else self.fleet.ranks[address]

        connection = mock.Mock(call=lambda request, _: server().respond(request))
        if address != KVCTRL:
            self.connections.append(connection)
        return connection

    async def shake_hands(self, peer: str, link: str) -> str:
        async def call(request: Message, _seconds: float) -> Message:
            try:
                return _handshake.respond(cast(Any, self.fleet.ranks[peer]), request, self.name)
            except RuntimeError as error:
                return {"type": str(error)}

        return await _handshake.initiate(cast(Any, self), cast(Any, SimpleNamespace(call=call)), peer, link, link)

    def remote_xfer_handler_exists(self, link: str) -> bool:
        return link in self.remote_xfer_handlers_dict

    def get_local_mem_indices(self, pages: list[Page]) -> list[int]:
        return [page.address for page in pages]

    async def async_batched_read(self, pages: list[Page], spec: Message) -> None:
        self.transfers += 1
        await self.before_transfer()
        handle = self.remote_xfer_handlers_dict[spec["sender_id"]]
        self.nixl_agent.transfer(handle)
        peer = next(rank for rank in self.fleet.ranks.values() if rank.nixl_agent is handle.endpoint.peer)
        for page, address in zip(pages, spec["remote_indexes"], strict=True):
            page.content = peer.local_cpu_backend.pages[address].content


class Fleet:
    """The ranks, and a kvctrl that answers their lookups: the longest prefix wins, and then the oldest rank."""

    def __init__(self) -> None:
        self.ranks: dict[str, Rank] = {}
        self.agents: dict[bytes, fake_nixl.Agent] = {}
        self.lookups = 0
        self.is_silent = False  # Lookups time out.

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
        excluded = [request["instance_id"], *request["kvctrl_skip"].split()]
        counts = [(rank.prefix(request["hashes"]), name) for name, rank in self.ranks.items() if name not in excluded]
        count, name = max(counts, key=lambda hit: hit[0], default=(0, ""))
        return {"layout_info": [[name, CPU, count, name]]}


async def until(condition: Callable[[], object]) -> None:
    deadline = asyncio.get_running_loop().time() + 60
    while not condition():
        assert asyncio.get_running_loop().time() < deadline, "the condition is never met"
        await asyncio.sleep(0.001)
