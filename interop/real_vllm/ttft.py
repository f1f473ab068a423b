"""Measures the time to first token (TTFT) of follow-up turns through vllm-router, with kvctrl and with the router's own policies.

All policies get conversations of the same lengths in the same order, but with different words, so that they share no cached
prefix. Their requests alternate, so that other load on the machine slows all policies alike.
"""

from __future__ import annotations

import json
import math
import random
import statistics
import time
import urllib.request
from dataclasses import dataclass

from processes import GaveUp, wait_until
from real_vllm.chat import Conversation, random_text
from real_vllm.client import metric_sum
from real_vllm.mp_fixture import CACHE_AWARE, HISTORY_RESTARTED, ROUND_ROBIN, ROUTER_PORTS, MPFixture, router_url
from real_vllm.mp_recipe import NODES, Node

POLICIES = tuple(ROUTER_PORTS)

L1_CHUNKS = 273  # enough for the active conversations of all policies
BATCHES = 3  # The leader is killed during the second batch, so the third batch depends entirely on the new leader.
CONVERSATIONS_PER_BATCH = 6
TURNS = 3
FIRST_TURN_TOKENS = (550, 950)
FOLLOW_UP_TOKENS = (20, 60)
THINK_SECONDS = 2.0  # the minimum time between the turns of a conversation; MP servers report cache events once per second

Statistics = dict[str, float]


@dataclass(frozen=True)
class FollowUp:
    """The measurement of one follow-up turn."""

    ttft_seconds: float
    prompt_tokens: int
    cached_tokens: int
    new_engine: bool  # The router chose an engine that had served no earlier turn of the conversation.


@dataclass
class Session:
    """A conversation in progress."""

    session_id: str
    conversation: Conversation
    engines: set[Node]  # the engines that have served a turn
    next_turn_at: float = 0  # in time.monotonic() seconds


def schedule(rng: random.Random) -> list[int]:
    """Returns the conversation number of each request. Within a batch, the conversations take turns in random order."""
    order = []
    for batch in range(BATCHES):
        numbers = [batch * CONVERSATIONS_PER_BATCH + i for i in range(CONVERSATIONS_PER_BATCH)] * TURNS
        rng.shuffle(numbers)
        order += numbers
    return order


def measure(fixture: MPFixture, seed: int) -> dict[str, list[FollowUp]]:
    """Returns the follow-up turns of each policy. The lists have the same order, so equal indexes are the same turn."""
    workload = random.Random(seed)
    words = random.Random(f"ttft-{seed}-{fixture.p2p}")
    balancer = random.Random(f"replicas-{seed}")
    order = schedule(workload)
    sessions = {}
    for policy in POLICIES:
        for number in order:
            sessions[policy, number] = Session(f"{fixture.p2p}-{number}", Conversation(), engines=set())
    follow_ups: dict[str, list[FollowUp]] = {policy: [] for policy in POLICIES}
    # Killing a replica that serves no router would not test the router's failover.
    publisher = max(fixture.cluster.running(), key=lambda replica: metric_sum(replica.url, "kvctrl_kv_events_routers"))
    fixture.cluster.transfer(publisher)
    for position, number in enumerate(order):
        if position == len(order) // 2:
            leader = fixture.cluster.leader()
            leader.kill()
            print(f"killed the leader, {leader.name}", flush=True)
            fixture.restart_routers(HISTORY_RESTARTED)
        first_turn = number not in order[:position]
        shortest, longest = FIRST_TURN_TOKENS if first_turn else FOLLOW_UP_TOKENS
        tokens = workload.randint(shortest, longest)
        policies = POLICIES if position % 2 else tuple(reversed(POLICIES))  # No policy always goes first.
        for policy in policies:
            session = sessions[policy, number]
            session.conversation.user_messages.append(random_text(words, tokens))
            url = router_url(policy, balancer.randrange(len(ROUTER_PORTS[policy])))
            if first_turn:
                # Most policies must place a conversation themselves in order to find it again. For these two, the
                # first turns bypass the router and are spread evenly over the engines.
                if policy in (CACHE_AWARE, ROUND_ROBIN):
                    url = NODES[number % len(NODES)].engine_url
                send_turn(url, session)
                continue
            turn = send_turn(url, session)
            follow_ups[policy].append(turn)
            print(f"{policy:<23}  conversation {number:>2}: {turn.cached_tokens:>4} of {turn.prompt_tokens:>4} tokens cached, "
                  f"TTFT {turn.ttft_seconds:.2f} s{', new engine' if turn.new_engine else ''}", flush=True)
    fixture.cluster.start()
    return follow_ups


def send_turn(base_url: str, session: Session) -> FollowUp:
    """Sends the session's conversation as a streaming request, and records which engine served the request."""
    time.sleep(max(0, session.next_turn_at - time.monotonic()))
    counts_before = request_counts()
    body = {**session.conversation.request(), "stream": True, "stream_options": {"include_usage": True}}
    # Without X-Session-ID, consistent_hash sends all conversations to one engine.
    headers = {"Content-Type": "application/json", "X-Session-ID": session.session_id}
    request = urllib.request.Request(f"{base_url}/v1/chat/completions", json.dumps(body).encode(), headers)
    ttft_seconds = None
    usage = None
    start = time.monotonic()
    with urllib.request.urlopen(request, timeout=120) as response:
        for line in response:
            if not line.startswith(b"data: {"):
                continue
            chunk = json.loads(line.removeprefix(b"data: "))
            # With max_tokens 1, the chunk with the first token is the chunk with the finish reason.
            if any(choice["finish_reason"] for choice in chunk.get("choices", [])):
                ttft_seconds = time.monotonic() - start
            usage = chunk.get("usage") or usage
    if ttft_seconds is None or usage is None:
        raise GaveUp(f"the response stream of {base_url} ended without a token or without usage")
    session.next_turn_at = time.monotonic() + THINK_SECONDS

    def engines_with_new_requests() -> set[Node]:
        return {node for node, count in request_counts().items() if count > counts_before[node]}

    served_by = wait_until("an engine counts the request", engines_with_new_requests)
    new_engine = served_by.isdisjoint(session.engines)
    session.engines |= served_by
    return FollowUp(ttft_seconds=ttft_seconds, prompt_tokens=usage["prompt_tokens"],
                    cached_tokens=usage["prompt_tokens_details"]["cached_tokens"], new_engine=new_engine)


def request_counts() -> dict[Node, float]:
    return {node: metric_sum(node.engine_url, "vllm:request_success_total") for node in NODES}


def summarize(follow_ups: dict[str, list[FollowUp]]) -> dict[str, Statistics]:
    """Returns the statistics of each policy.

    median_displaced_seconds covers the turns that round-robin routing sent to a new engine, and the same turns of the other policies.
    """
    displaced = [i for i, turn in enumerate(follow_ups[ROUND_ROBIN]) if turn.new_engine]
    if not displaced:
        raise GaveUp("round-robin routing sent no follow-up turn to a new engine")
    summary: dict[str, Statistics] = {}
    for policy, turns in follow_ups.items():
        seconds = [turn.ttft_seconds for turn in turns]
        summary[policy] = {
            "turns": len(turns),
            "new_engine_turns": sum(turn.new_engine for turn in turns),
            "hit_rate_percent": 100 * sum(turn.cached_tokens for turn in turns) / sum(turn.prompt_tokens for turn in turns),
            "median_seconds": statistics.median(seconds),
            "mean_seconds": statistics.mean(seconds),
            "p90_seconds": sorted(seconds)[math.ceil(0.9 * len(seconds)) - 1],
            "median_displaced_seconds": statistics.median(seconds[i] for i in displaced),
        }
    return summary
