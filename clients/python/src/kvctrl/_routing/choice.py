"""Combines history, index and load into the choice of an engine.

A session's home is the engine to which every router hashes its ID.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from .engine import Engine
from .index import Indexed
from .load import Hit, Snapshot
from .prompt import Prompt

# Other routers look for a session at its home, so leaving it has a cost in tokens. A higher one would keep large
# sessions on an engine whose cache is too small for them all.
LEAVING_COST, LEAVING_COST_PER_TOKEN = 4096, 0.5
HOME_CONFIDENCE = 0.9  # that a session's home has the turn which neither history nor index can find
TRUST_HISTORY_FOR = 300.0  # seconds after a conversation's previous turn, in which the next one needs no lookup
SLACK = 256  # tokens. The index counts whole chunks, and history only estimates.


@dataclass(frozen=True)
class Facts:
    """What is known about a request. The caches are ignored if the best hit leaves more than threshold tokens to compute."""

    prompt: Prompt
    prompt_tokens: int
    indexed: Indexed
    snapshots: dict[Engine, Snapshot]
    session: Any
    threshold: float


def can_do_without_index(engines: list[Engine], prompt: Prompt, session: Any, now: float) -> bool:
    """Reports whether it is clear where a conversation's previous turn is. The rest of its prompt is new, so no engine has that."""
    if not (blocks := prompt.blocks[:prompt.previous_turn]):
        return False
    if session and prompt.tokens_in(len(blocks), prompt.estimated_tokens) <= LEAVING_COST:
        return True  # So short a session rarely leaves its home, and costs little to recompute if it has.
    memories = (engine.history.recall(blocks, now) for engine in engines)
    return any(memory.blocks == len(blocks) and memory.age < TRUST_HISTORY_FOR for memory in memories)


def expected_hits(facts: Facts, engines: list[Engine], home: Engine | None, now: float) -> dict[Engine, Hit]:
    """Returns the prefix that each engine is likely to have. The index is certain, and the rest counts with its confidence."""
    prompt, hits, longest = facts.prompt, {}, 0
    for engine in engines:
        indexed = facts.indexed.hits.get(engine, Hit())
        memory = engine.history.recall(prompt.blocks, now)
        remembered = prompt.tokens_in(memory.blocks, facts.prompt_tokens)
        hits[engine] = indexed.extended(remembered, memory.confidence)
        longest = max(longest, indexed.tokens, remembered)
    if home and (previous_turn := prompt.tokens_in(prompt.previous_turn, facts.prompt_tokens)) > longest + SLACK:
        hits[home] = hits[home].extended(previous_turn, HOME_CONFIDENCE)
    return hits


def cheapest(facts: Facts, hits: dict[Engine, Hit], home: Engine | None) -> list[Engine]:
    """Returns the engines with the lowest cost."""
    tokens, longest = facts.prompt_tokens, max(hit.tokens for hit in hits.values())
    if ignores_caches := tokens - longest > facts.threshold:
        hits, longest = dict.fromkeys(hits, Hit()), 0
    is_untraceable = not (longest or facts.prompt.blocks)  # Only its session could lead the next turn to the same engine.
    if home and (facts.prompt.is_stateful or ignores_caches or is_untraceable):
        return [home]
    costs = {engine: engine.load.cost(facts.snapshots[engine], hit, tokens, longest) for engine, hit in hits.items()}
    if home:
        costs[home] -= LEAVING_COST + LEAVING_COST_PER_TOKEN * tokens
    lowest = min(costs.values())
    return [engine for engine, cost in costs.items() if cost == lowest]
