"""The simulated engines of the production-stack benchmark, with in-process LMCache."""

from __future__ import annotations

import asyncio
import bisect
from collections import OrderedDict, deque
from enum import Enum, auto

from stack_traffic import Request

# An 8B model on an 80 GB GPU. A token's KV cache takes 128 KiB.
TOKENS_PER_GIB = 8192
GPU_TOKENS = 448_000
# In tokens per second:
PREFILL_SPEED = 10_000
LOAD_SPEED = 150_000  # from CPU memory to the GPU, about 20 GB/s
TOKENIZE_SPEED = 145_000  # vLLM 0.33 took 794 ms for 115,000 tokens.

MAX_STREAMS = 64  # Each response that an engine is streaming takes one part in this many of its capacity.


class State(Enum):
    SERVING = auto()
    UNLISTED = auto()  # The routers do not know the engine yet.
    DRAINING = auto()  # It finishes its requests and passes /health, but new ones and /render get 500.
    REFUSING = auto()  # New requests get 503.
    HUNG = auto()  # Everything responds, but no request gets a token.
    DOWN = auto()  # Connections fail, and the caches are lost.


# The states of an engine, by the seconds from the end of the warm-up.
EVENTS: dict[str, dict[float, State]] = {
    "none": {},
    "join": {-float("inf"): State.UNLISTED, 0: State.SERVING},
    "drain": {0: State.DRAINING, 30: State.DOWN, 90: State.SERVING},
    "hang": {0: State.HUNG, 150: State.DOWN, 180: State.SERVING},
    "refuse": {0: State.REFUSING, 120: State.SERVING},
    "crash": {0: State.DOWN, 60: State.SERVING},
}


class CannotConnect(ConnectionError):
    """Stands for aiohttp's ClientConnectorError."""

    os_error = ConnectionRefusedError()


class Cache:
    """Evicts the least recently used chunks, and the end of a prompt before its beginning."""

    def __init__(self, tokens: int) -> None:
        self._tokens = tokens
        self._chunks: OrderedDict[int, None] = OrderedDict()

    def prefix(self, request: Request) -> int:
        """Returns the number of the request's first tokens that are cached."""
        # The cached chunks of a prompt are always its first ones, so a binary search finds the first that is missing.
        first_missing = bisect.bisect(request.full_chunks, False, key=lambda chunk: chunk not in self._chunks)
        return request.chunk_tokens * first_missing

    def clear(self) -> None:
        self._chunks.clear()

    def store(self, request: Request) -> None:
        for chunk in request.full_chunks[self.prefix(request) // request.chunk_tokens:]:
            self._chunks[chunk] = None
        deque(map(self._chunks.move_to_end, reversed(request.full_chunks)), maxlen=0)  # twice as fast as a loop
        for _ in range(len(self._chunks) - self._tokens // request.chunk_tokens):
            self._chunks.popitem(last=False)


class Engine:
    """Prefills one prompt at a time, in order of arrival, with the capacity that its streams leave."""

    def __init__(self, number: int, cpu_gib: int) -> None:
        self.name = f"engine-{number}"
        self.url = f"http://{self.name}:8000"
        self.gpu, self.cpu = Cache(GPU_TOKENS), Cache(cpu_gib * TOKENS_PER_GIB)
        self.state = State.SERVING
        self._streams = 0
        self._busy = asyncio.Lock()
        self._exit = asyncio.Event()  # of the current process

    def enter(self, state: State) -> None:
        self.state = state
        if state is State.DOWN:
            self._exit.set()
            self._exit = asyncio.Event()
            self.gpu.clear()
            self.cpu.clear()

    def status(self, request: Request) -> int:
        """Returns the status of the response to a new request."""
        if self.state is State.DOWN:
            raise CannotConnect
        if self.state is State.DRAINING or request.fails:
            return 500
        return 503 if self.state is State.REFUSING else 200

    async def prefill(self, request: Request) -> int:
        """Returns at the first token, with the number of tokens that were cached."""
        process_exit = self._exit
        await asyncio.sleep(request.length / TOKENIZE_SPEED)
        async with self._busy:
            await self._check_running(process_exit)
            on_gpu = self.gpu.prefix(request)
            cached = max(on_gpu, self.cpu.prefix(request))
            speed = PREFILL_SPEED * max(MAX_STREAMS - self._streams, 1) / MAX_STREAMS
            await asyncio.sleep((cached - on_gpu) / LOAD_SPEED + max(request.length - cached, 1) / speed)
            await self._check_running(process_exit)
            self.gpu.store(request)
            self.cpu.store(request)
        return cached

    async def decode(self, request: Request) -> None:
        self._streams += 1
        try:
            await asyncio.sleep(request.decode_seconds)
        finally:
            self._streams -= 1

    async def _check_running(self, process_exit: asyncio.Event) -> None:
        if self.state is State.HUNG:
            await process_exit.wait()
        if process_exit.is_set():
            raise ConnectionResetError
