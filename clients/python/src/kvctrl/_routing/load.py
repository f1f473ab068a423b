"""Estimates the load of engines, and weighs it against their caches."""

from __future__ import annotations

import itertools
from collections import deque
from dataclasses import dataclass
from typing import NamedTuple

# The cost function of docs/routing.md. All costs are in tokens of prefill.
WORK_WEIGHT = 4  # New work also delays the requests behind it.
DISK_COST = 0.2  # L2 is read five times as fast as a prompt is prefilled.

# That function sees only prefill queues. While they are short, it would send every request to the first engine that has
# cached the system prompt, so two more terms spread the traffic. The first counts unfinished requests: a difference of
# MAX_IMBALANCE between two engines outweighs a hit of any length.
MAX_IMBALANCE = 32
MIN_HIT = 256  # gives unfinished requests a weight if nothing is cached
# The second counts recent requests, so that even a fleet without concurrent requests uses all its caches.
RECENT_REQUESTS = 32  # per engine
RECENT_REQUEST_COST = 64
RECENT_WORK_WEIGHT = 0.05

MAX_QUEUED = 1024  # requests per engine


class Hit(NamedTuple):
    """The length of the prefix that an engine has cached, and the part of it that is in memory."""

    tokens: int = 0
    in_memory: int = 0

    def work(self, prompt_tokens: int) -> float:
        """Returns the prefill work that a prompt adds to the engine."""
        return prompt_tokens - self.tokens + DISK_COST * (self.tokens - self.in_memory)

    def extended(self, tokens: int, confidence: float) -> Hit:
        """Returns the hit to expect if, with the given probability, the engine also has this many tokens on its GPU."""
        return Hit(*(known + round(confidence * max(tokens - known, 0)) for known in self))


@dataclass(frozen=True)
class Snapshot:
    """The router's statistics for an engine at the arrival of a request, and the engine's Load.routed at that time."""

    prefilling: int
    decoding: int
    routed: int


class Load:
    """The work that was routed to one engine. It supplies the sizes of the requests, which the router only counts."""

    def __init__(self) -> None:
        self.routed = 0
        self._work: deque[float] = deque(maxlen=MAX_QUEUED)  # the work of each request, newest first
        self._recent = 0.0

    def cost(self, snapshot: Snapshot, hit: Hit, prompt_tokens: int, longest_hit: int) -> float:
        """Returns the cost of sending a prompt to this engine. longest_hit is the best hit of any engine."""
        # In a burst, other requests are routed while this one waits for its lookup, and the snapshot lacks them.
        prefilling = snapshot.prefilling + self.routed - snapshot.routed
        # Engines prefill in order of arrival, so the newest requests are the ones that still wait. Requests of unknown
        # size are assumed to resemble this one.
        queued = sum(itertools.islice(self._work, prefilling)) + max(prefilling - len(self._work), 0) * prompt_tokens
        unfinished = (prefilling + snapshot.decoding) / MAX_IMBALANCE * max(longest_hit, MIN_HIT)
        return queued + WORK_WEIGHT * (hit.work(prompt_tokens) + unfinished) + self._recent

    def add(self, work: float) -> None:
        """Records a request that was routed to this engine."""
        self.routed += 1
        self._work.appendleft(work)
        self._recent += RECENT_REQUEST_COST + RECENT_WORK_WEIGHT * work

    def decay(self, engines: int) -> None:
        """Ages the recent requests. Call it for every request that one of this many engines could have served."""
        self._recent *= 1 - 1 / (RECENT_REQUESTS * engines)
