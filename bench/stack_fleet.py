"""The simulated side of the production-stack benchmark: virtual time, the workloads, and engines with in-process LMCache."""

from __future__ import annotations

import asyncio
import bisect
import json
import selectors
from collections import OrderedDict, defaultdict
from dataclasses import dataclass
from functools import cached_property
from typing import Any

# An 8B model on an 80 GB GPU. A token's KV cache takes 128 KiB.
TOKENS_PER_GIB = 8192
GPU_TOKENS = 448_000
# In tokens per second:
PREFILL_SPEED = 10_000
LOAD_SPEED = 150_000  # from CPU memory to the GPU, about 20 GB/s
TOKENIZE_SPEED = 145_000  # vLLM 0.33 took 794 ms for 115,000 tokens.

BYTES_PER_TOKEN = 4


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that skips to its next timer instead of waiting. It does no I/O."""

    class Clock(selectors.DefaultSelector):
        now = 0.0

        def select(self, timeout: float | None = None) -> list[Any]:
            if timeout is None:
                raise RuntimeError("all tasks wait for each other")
            self.now += timeout
            return []

    def __init__(self) -> None:
        self._clock = self.Clock()
        super().__init__(self._clock)

    def time(self) -> float:
        return self._clock.now


@dataclass(frozen=True, eq=False)
class Request:
    arrival: float
    session: int
    length: int  # in tokens
    chunk_tokens: int
    chunks: list[int]  # Equal numbers stand for equal prefixes. The last chunk may be partial.
    earlier_chunks: int  # before the model's last reply

    @cached_property
    def full_chunks(self) -> list[int]:
        return self.chunks[:self.length // self.chunk_tokens]

    def body(self) -> dict[str, Any]:
        """Returns a chat of this length, whose text shares its prefixes with other requests as the trace says."""
        chunk_bytes = self.chunk_tokens * BYTES_PER_TOKEN
        text = "".join([f"{chunk:016}" * (chunk_bytes // 16) for chunk in self.chunks])[:self.length * BYTES_PER_TOKEN]
        if not (reply := self.earlier_chunks * chunk_bytes):
            return {"model": "sim", "messages": [{"role": "user", "content": text}]}
        return {"model": "sim", "messages": [{"role": "user", "content": text[:reply]}, {"role": "assistant", "content": text[reply:]}]}


def read_conversations(path: str, chunk_tokens: int) -> list[list[Request]]:
    """Reads a workload that routerbench has written.

    The traces have no roles, so the last reply is placed where the longest earlier request that this one continues has
    ended. If a later turn continues none, its client has rewritten the conversation, and the reply is placed at its end.
    """
    conversations: defaultdict[int, list[Request]] = defaultdict(list)
    ends: set[tuple[int, int]] = set()  # the session and the last full chunk of each request so far
    with open(path) as lines:
        for row in map(json.loads, lines):
            session, full = row["session_id"], row["hash_ids"][:row["input_length"] // chunk_tokens]
            continued = (i for i in range(len(full), 0, -1) if (session, full[i - 1]) in ends)
            earlier = next(continued, len(full) if conversations[session] else 0)
            conversations[session].append(Request(row["timestamp"] / 1000, session, row["input_length"], chunk_tokens, row["hash_ids"], earlier))
            ends.update((session, chunk) for chunk in full[-1:])
    return list(conversations.values())


class Cache:
    """Evicts the least recently used chunks, and the end of a prompt before its beginning."""

    def __init__(self, tokens: int) -> None:
        self._tokens = tokens
        self._chunks: OrderedDict[int, None] = OrderedDict()

    def prefix(self, request: Request) -> int:
        """Returns the number of the request's first tokens that are cached."""
        return request.chunk_tokens * bisect.bisect(request.full_chunks, False, key=lambda chunk: chunk not in self._chunks)

    def store(self, request: Request) -> None:
        for chunk in reversed(request.full_chunks):
            self._chunks[chunk] = None
            self._chunks.move_to_end(chunk)
        for _ in range(len(self._chunks) - self._tokens // request.chunk_tokens):
            self._chunks.popitem(last=False)


class Engine:
    """Prefills one prompt at a time, in order of arrival. Decoding takes no capacity."""

    def __init__(self, number: int, cpu_gib: int) -> None:
        self.name = f"engine-{number}"
        self.url = f"http://{self.name}:8000"
        self.gpu, self.cpu = Cache(GPU_TOKENS), Cache(cpu_gib * TOKENS_PER_GIB)
        self._busy = asyncio.Lock()

    async def prefill(self, request: Request) -> int:
        """Returns at the first token, with the number of tokens that were cached."""
        await asyncio.sleep(request.length / TOKENIZE_SPEED)
        async with self._busy:
            on_gpu = self.gpu.prefix(request)
            cached = max(on_gpu, self.cpu.prefix(request))
            await asyncio.sleep((cached - on_gpu) / LOAD_SPEED + max(request.length - cached, 1) / PREFILL_SPEED)
            self.gpu.store(request)
            self.cpu.store(request)
        return cached
