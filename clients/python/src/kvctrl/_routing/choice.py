"""Combines history, index and load into the choice of an engine.

A session's home is the engine to which every router hashes its ID.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from .engine import Engine
from .index import Indexed
from .load import Hit, Untracked
from .prompt import BLOCK_BYTES, Prompt
from .sharing import Shared

# In tokens. Other routers look for a session at its home, so leaving it has a cost. If neither history nor index finds
# the previous turn, it is assumed to be there. Neither amount grows with a long prompt: the hash would then outweigh the
# load, and keep large sessions on an engine whose cache is too small for them all.
LEAVING_COST = 2048
MAX_HOME_HIT = 4096
SLACK = 256  # The index counts whole chunks, and history only estimates.

TRUST_HISTORY_FOR = 300.0  # seconds after a conversation's previous turn, in which the next one needs no lookup


@dataclass(frozen=True)
class Facts:
    """What is known about a request. The caches are ignored if the best hit leaves more than threshold tokens to compute."""

    prompt: Prompt
    prompt_tokens: int
    indexed: Indexed
    shared: Shared
    untracked: dict[Engine, Untracked]
    session: Any
    threshold: float

    @property
    def offered(self) -> list[Engine]:
        """Returns all engines that serve the request's model."""
        return list(self.untracked)

    def tokens_in(self, size: float) -> float:
        """Estimates the tokens in a number of the prompt's bytes."""
        return self.prompt_tokens * size / max(self.prompt.size, 1)


def preferring(engines: list[Engine], is_preferred: Callable[[Engine], object]) -> list[Engine]:
    """Returns the preferred engines, or all if there is none. A poor engine is better than no engine."""
    return [engine for engine in engines if is_preferred(engine)] or engines


def alive(engines: list[Engine]) -> list[Engine]:
    return preferring(engines, lambda engine: not engine.is_down)


def eligible(engines: list[Engine], facts: Facts, now: float) -> list[Engine]:
    """Returns the engines that are alive and not paused. A stored conversation ignores pauses, because only its home can serve it."""
    return preferring(alive(engines), lambda engine: facts.prompt.continues_stored or now >= engine.record.paused_until)


def holds_previous_turn(engine: Engine, prompt: Prompt, now: float) -> bool:
    """Reports whether the engine has recently accepted the previous turn, and that turn is at least half of the prompt.

    A short remainder is taken to be new text. A long one could be a cached document that follows a common greeting.
    """
    if prompt.previous_key is None or 2 * prompt.previous_size < prompt.size:
        return False
    return engine.history.age(prompt.previous_key, now) < TRUST_HISTORY_FOR


def expected_hits(facts: Facts, engines: list[Engine], home: Engine | None, now: float) -> dict[Engine, Hit]:
    """Returns the prefix that each engine is likely to have. The index is certain, and history counts for less as it ages."""
    blocks = facts.prompt.blocks
    block_tokens = facts.tokens_in(BLOCK_BYTES)

    def remembered(engine: Engine, beyond: int) -> float:
        """Returns how many tokens history expects the engine to have after the first beyond tokens."""
        return block_tokens * engine.history.likely(blocks, beyond / block_tokens, now) if blocks else 0

    hits = {}
    for engine in engines:
        indexed_hit = facts.indexed.hits.get(engine, Hit())
        hits[engine] = indexed_hit.extended(partial(remembered, engine))
    if home:
        previous_turn = facts.tokens_in(facts.prompt.previous_size)
        found = max(max(hit.tokens, block_tokens * engine.history.known(blocks)) for engine, hit in hits.items())
        # If no engine is known to have the previous turn, assume that the home has it.
        if previous_turn > found + 2 * SLACK:
            hits[home] = hits[home].extended(lambda beyond: min(max(previous_turn - beyond, 0), MAX_HOME_HIT))
    return hits


def cheapest(facts: Facts, hits: dict[Engine, Hit], home: Engine | None) -> list[Engine]:
    """Returns the engines with the lowest cost."""
    prompt = facts.prompt
    tokens = facts.prompt_tokens
    longest = max(hit.tokens for hit in hits.values())
    ignores_caches = tokens - longest > facts.threshold
    if ignores_caches:
        hits = dict.fromkeys(hits, Hit())
        longest = 0
    is_untraceable = not (longest or prompt.blocks)  # Only its session could lead the next turn to the same engine.
    # The session decides alone if its engine stores the conversation, or if the caches give no reason to choose another.
    if home and (prompt.is_stored or prompt.continues_stored or ignores_caches or is_untraceable):
        return [home]
    # shared is the length in tokens of the prefix that other conversations use too, as far as any engine has it.
    shared = min(facts.tokens_in(facts.shared.blocks * BLOCK_BYTES) + SLACK, longest)
    costs = {}
    for engine, hit in hits.items():
        work = hit.work(tokens)
        if not engine.load.waiting:  # Computing a shared prefix delays no other request, and serves later ones too.
            work -= facts.shared.saving * max(shared - hit.tokens, 0)
        costs[engine] = engine.load.cost(facts.untracked[engine], work, tokens, longest)
    if home:
        costs[home] -= LEAVING_COST
    lowest = min(costs.values())
    return [engine for engine, cost in costs.items() if cost == lowest]
