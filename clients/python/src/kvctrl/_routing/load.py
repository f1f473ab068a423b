"""Estimates the load of engines, and weighs it against their caches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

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


class Hit(NamedTuple):
    """The length of the prefix that an engine has cached, and the part of it that is in memory."""

    tokens: int = 0
    in_memory: int = 0

    def work(self, prompt_tokens: int) -> float:
        """Returns the prefill work that a prompt adds to the engine."""
        return prompt_tokens - self.tokens + DISK_COST * (self.tokens - self.in_memory)

    def extended(self, likely: Callable[[int], float]) -> Hit:
        """Returns the hit to expect. likely estimates how many tokens beyond a known prefix the engine has on its GPU."""
        tokens = self.tokens + likely(self.tokens)
        in_memory = tokens if self.in_memory == self.tokens else self.in_memory + likely(self.in_memory)
        return Hit(round(tokens), round(in_memory))


class Untracked(NamedTuple):
    """The requests that the router counts for an engine but the wrapper has not routed, such as those that name their engine."""

    waiting: int = 0
    unfinished: int = 0


class Load:
    """The requests that were routed to one engine. One waits until its first output token, and then runs."""

    def __init__(self) -> None:
        self.waiting = 0
        self.running = 0
        self.queued = 0  # the work of the waiting requests
        self._recent = 0.0

    def untracked(self, stats: Any) -> Untracked:
        """Compares the load with the router's current statistics. There are none before an engine's first request."""
        prefilling = getattr(stats, "in_prefill_requests", 0)
        decoding = getattr(stats, "in_decoding_requests", 0)
        return Untracked(
            waiting=max(prefilling - self.waiting, 0),
            unfinished=max(prefilling + decoding - self.waiting - self.running, 0),
        )

    def cost(self, untracked: Untracked, work: float, prompt_tokens: int, longest_hit: int) -> float:
        """Returns the cost of adding work to this engine. longest_hit is the best hit of any engine."""
        # Requests of unknown size are assumed to resemble this one.
        queued = self.queued + untracked.waiting * prompt_tokens
        unfinished = self.waiting + self.running + untracked.unfinished
        unfinished_cost = unfinished / MAX_IMBALANCE * max(longest_hit, MIN_HIT)
        return queued + WORK_WEIGHT * (work + unfinished_cost) + self._recent

    def enqueue(self, work: int) -> None:
        self.waiting += 1
        self.queued += work
        self._recent += RECENT_REQUEST_COST + RECENT_WORK_WEIGHT * work

    def dequeue(self, work: int) -> None:
        self.waiting -= 1
        self.queued -= work

    def decay(self, engines: int) -> None:
        """Ages the recent requests. Call it for every request that one of this many engines could have served."""
        self._recent *= 1 - 1 / (RECENT_REQUESTS * engines)
