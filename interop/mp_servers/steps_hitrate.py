"""The served hit rate and the recomputed share, with real MP servers.

Every step also waits until all replicas report exactly the sum of the servers' own counters, and fails if they never do.
"""

from __future__ import annotations

from typing import Any

from mp_servers.fixture_hitrate import TURN_TOKENS, HitRateFixture
from mp_servers.fixture_jobs import PROMPT_TOKENS, prompt_fields
from script import Script

STEPS = Script()
step = STEPS.step

CONVERSATIONS, TURNS = 5, 4  # The number of conversations is odd, so round robin alternates each between the two servers.
NEW_TOKENS = CONVERSATIONS * TURNS * TURN_TOKENS
REPEATED_TOKENS = CONVERSATIONS * (TURNS - 1) * TURN_TOKENS  # With round robin, a server lacks the preceding turn.

# Prompts, by number.
DRAINED = range(20, 30)  # mp-0 computes these. mp-1 loads the next three subsets before the drain.
READ_FROM_PEER = range(20, 24)
PREFETCHED = range(24, 26)
MOVED = 26
MARKER = 39  # Events arrive in order, so all earlier loads have been reported once this prompt is listed.
STORED_TWICE = range(40, 43)


def measure(fixture: HitRateFixture) -> dict[str, int]:
    """Returns what the current step has added to the fleet's totals."""
    added = fixture.added_totals()
    hit_rate = added["hit"] / max(added["requested"], 1)
    recomputed_share = added["recomputed"] / max(added["computed"], 1)
    fixture.remarks.append(f"hit rate {hit_rate:.1%} of {added['requested']} tokens, "
                           f"recomputed share {recomputed_share:.1%}")
    return {name: added[name] for name in ("hit_l2", "computed", "recomputed")}


@step("start", "three replicas and two servers without P2P start: the registered servers", 2)
def _(fixture: HitRateFixture) -> Any:
    fixture.start()
    return lambda: fixture.request("GET", "/admin/status")["servers"]


@step("cache-aware", "conversations with cache-aware routing: tokens", {"hit_l2": 0, "computed": NEW_TOKENS, "recomputed": 0})
def _(fixture: HitRateFixture) -> Any:
    def route(request: int, tokens: range) -> Any:
        """Picks the server with the longer cached prefix. A tie goes to the first candidate, which alternates."""
        candidates = list(fixture.servers)
        if request % 2 == 0:
            candidates.reverse()
        return max(candidates, key=lambda server: fixture.cached(server, tokens))

    fixture.converse(range(CONVERSATIONS), TURNS, route)
    return measure(fixture)


@step("round-robin", "conversations with round robin: tokens",
      {"hit_l2": 0, "computed": NEW_TOKENS + REPEATED_TOKENS, "recomputed": REPEATED_TOKENS})
def _(fixture: HitRateFixture) -> Any:
    fixture.converse(range(10, 10 + CONVERSATIONS), TURNS, lambda request, _: fixture.servers[request % 2])
    return measure(fixture)


@step("restart", "both servers are killed and restart with P2P, and mp-0 computes prompts: tokens",
      {"hit_l2": 0, "computed": len(DRAINED) * PROMPT_TOKENS, "recomputed": 0})
def _(fixture: HitRateFixture) -> Any:
    fixture.p2p = True
    for server in fixture.servers:
        fixture.restart(server)
    for server in fixture.servers:
        fixture.wait_for_peer(server)
    fixture.hits(fixture.small, DRAINED)
    fixture.store(fixture.small, DRAINED)
    return measure(fixture)


@step("ignored-peer", "both servers compute the same prompts, although they have P2P: tokens",
      {"hit_l2": 0, "computed": 2 * len(STORED_TWICE) * PROMPT_TOKENS, "recomputed": len(STORED_TWICE) * PROMPT_TOKENS})
def _(fixture: HitRateFixture) -> Any:
    for server in fixture.servers:
        fixture.store(server, STORED_TWICE)
    return measure(fixture)


@step("loads", "mp-1 reads prompts over P2P, gets others by a prefetch, a move and a drain, and computes one: tokens",
      {"hit_l2": len(READ_FROM_PEER) * PROMPT_TOKENS, "computed": PROMPT_TOKENS, "recomputed": 0})
def _(fixture: HitRateFixture) -> Any:
    source, target = fixture.servers
    fixture.hits(target, READ_FROM_PEER)
    for prompt in PREFETCHED:
        fixture.request("POST", "/cache/prefetches", {"instance_id": target.name, **prompt_fields(prompt)})
    fixture.wait_for_job(fixture.start_move(source, target, MOVED))
    fixture.wait_for_job(fixture.start_job("drain", source))
    fixture.wait_until_listed(target, DRAINED)
    fixture.store(target, [MARKER])
    return measure(fixture)


@step("failover", "the leader is killed between two reads: tokens", {"hit_l2": 0, "computed": 0, "recomputed": 0})
def _(fixture: HitRateFixture) -> Any:
    fixture.hits(fixture.large, DRAINED)
    fixture.kill_leader()
    fixture.hits(fixture.large, DRAINED)
    return measure(fixture)
