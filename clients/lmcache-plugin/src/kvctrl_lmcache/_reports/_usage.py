"""Counts an engine's prompt tokens by their source, and its evictions.

A full cache always evicts, so only a request for an evicted chunk shows that more room would help. Usage therefore remembers the
chunks that the engine has lost.
"""

import threading
import time
from array import array
from collections import Counter, OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, TypeVar

from ._sample import Computed, Sample

EVICTED, CLEARED = "evicted", "cleared"
MAX_LOST_CHUNKS = 100_000  # They take 14 MB, and stand for terabytes of KV cache.
MAX_LOOKUPS = 4096  # An aborted request never claims its lookup.

K = TypeVar("K")
V = TypeVar("V")


class Prompt(NamedTuple):
    """A request's prompt, in tokens. vLLM had its beginning, and LMCache loads the part after that."""

    request: str
    length: int
    in_vllm: int
    loaded: int


@dataclass
class _Chunk:
    locations: set[str]
    used: float
    is_from_peer: bool = False  # until a lookup has found it


@dataclass(frozen=True)
class _Lookup:
    """Its numbers are positions of chunks in the prompt."""

    from_peer: Sequence[int] = ()
    lost: Sequence[int] = ()
    cause: str = EVICTED
    found: int = 0
    missing: Sequence[int] = ()  # the chunks from that position on


class Usage:
    """Any thread may call its methods. A chunk is named by its hash."""

    def __init__(self, chunk_size: int) -> None:
        self._chunk_size = chunk_size
        self._lock = threading.Lock()
        self._totals: Counter[str] = Counter()
        self._held: dict[int, _Chunk] = {}
        self._lost: OrderedDict[int, str] = OrderedDict()  # with the cause
        self._lookups: OrderedDict[str, _Lookup] = OrderedDict()  # by request
        self._sample = Sample()
        self.is_decoder = False

    def totals(self) -> dict[str, int]:
        """Returns the fields of pluginwire.Usage that are not 0."""
        with self._lock:
            return dict(+self._totals)

    def take_sample(self) -> str:
        with self._lock:
            return self._sample.take()

    def admit(self, chunk: int, location: str) -> None:
        with self._lock:
            self._lost.pop(chunk, None)
            self._held.setdefault(chunk, _Chunk(set(), time.monotonic())).locations.add(location)

    def remove(self, chunk: int, location: str, cause: str) -> None:
        with self._lock:
            if (held := self._held.get(chunk)) is None:
                return
            held.locations.discard(location)
            if held.locations:
                return
            del self._held[chunk]
            _remember(self._lost, chunk, cause, MAX_LOST_CHUNKS)
            if cause == EVICTED:
                self._totals.update(evictions=1, eviction_age_ms=round(1000 * (time.monotonic() - held.used)))

    def mark_from_peer(self, chunks: Iterable[int]) -> None:
        with self._lock:
            for chunk in chunks:
                if held := self._held.get(chunk):
                    held.is_from_peer = True

    def look_up(self, request: str, chunks: Sequence[int], found_tokens: int) -> None:
        """Notes which of a prompt's chunks a peer has delivered, and which are missing because the engine has lost one."""
        found, now = min(-(-found_tokens // self._chunk_size), len(chunks)), time.monotonic()
        with self._lock:
            from_peer = set(self._lookups.pop(request, _Lookup()).from_peer)
            for position, chunk in enumerate(chunks[:found]):
                if held := self._held.get(chunk):
                    if held.is_from_peer:
                        from_peer.add(position)
                    held.used, held.is_from_peer = now, False
            cause, end = self._lost.get(chunks[found]) if found < len(chunks) else None, found
            while cause and end < len(chunks) and (chunks[end] in self._lost or chunks[end] in self._held):
                end += 1  # A chunk that is still held is useless without its predecessor.
            if from_peer or found < len(chunks):
                missing = array("Q", (chunk % 2**64 for chunk in chunks[found:]))
                _remember(self._lookups, request, _Lookup(list(from_peer), range(found, end), cause or EVICTED, found, missing), MAX_LOOKUPS)

    def serve(self, prompt: Prompt) -> None:
        cached = prompt.in_vllm + prompt.loaded
        with self._lock:
            lookup = self._lookups.pop(prompt.request, _Lookup())
            from_peer = self._count_tokens(lookup.from_peer, prompt.in_vllm, cached)
            self._totals.update(requests=1, vllm=prompt.in_vllm, lmcache=prompt.loaded - from_peer, peer=from_peer, computed=prompt.length - cached)
            self._totals[lookup.cause] += self._count_tokens(lookup.lost, cached, prompt.length)
            self._sample.add(self._list_computed(lookup, cached, prompt.length))

    def _list_computed(self, lookup: _Lookup, cached: int, length: int) -> Iterator[Computed]:
        size = self._chunk_size
        for position, chunk in enumerate(lookup.missing, lookup.found):
            if (tokens := min((position + 1) * size, length) - max(position * size, cached)) > 0:
                yield Computed(chunk, tokens, position in lookup.lost)

    def _count_tokens(self, positions: Iterable[int], start: int, end: int) -> int:
        """Returns how many tokens of these chunks lie between start and end."""
        size = self._chunk_size
        return sum(max(min((position + 1) * size, end) - max(position * size, start), 0) for position in positions)


def _remember(entries: OrderedDict[K, V], key: K, value: V, limit: int) -> None:
    entries[key] = value
    if len(entries) > limit:
        entries.popitem(last=False)
