"""The sections of docs/benchmarks.md that compare routing policies on a trace."""

from typing import Any

# The runs of kvctrld bench trace on the page, by policy, router replicas and router restarts.
TRACE_RUNS = {
    ("kvctrl", 1, 0): "kvctrl",
    ("session_affinity", 1, 0): "Session affinity",
    ("router_history", 1, 0): "Router's own history",
    ("router_history", 1, 3): "Own history, 3 router restarts",
    ("router_history", 3, 0): "Own history, 3 router replicas",
    ("round_robin", 1, 0): "Round robin",
}
ESTIMATED = "estimated hit rate: "

TRACE = """
## Cache hit rate by routing policy

A router sends one hour of real requests ([Mooncake](https://github.com/kvcache-ai/Mooncake)'s conversation trace) to eight
servers, each of which caches 4.1 million tokens. In the first row, one router that never restarts asks three live replicas. {notes}
The other rows use the [model of `kvctrld estimate`](reference/estimate.md#the-model).

![Token hit rate by routing policy, as in the table below](routing.svg)

| Routing | Token hit rate | Load imbalance | Prefill wait, p90 |
|---|---|---|---|
{rows}

A single router that never restarts does not need kvctrl. Session affinity has the best hit rate, and pays for it with longer
waits, because it ignores load. Its conversations are inferred from the prefixes, since the trace has no session IDs.

For the first row, `kvctrld estimate` predicts {kvctrl:.1f}%, or {restarted:.1f}% if the router restarts every 15 minutes. The model's
router replicas share their load estimates, so their number does not change these figures; the next section measures
real replicas. The model also finds that no policy can
exceed {unlimited:.1f}%, and that with P2P between the servers even round robin reaches {p2p:.1f}%.

Command: `make bench LEGS=trace TRACE=FILE`
"""

# The policies of vllm-router with their flags, and the scenarios with the flags of routerbench.
ROUTER_POLICIES = ("kv_aware", "cache_aware --balance-abs-threshold 8 --cache-threshold 0.1", "consistent_hash")
ROUTER_REQUESTS = 3000
ROUTER_SCENARIOS = {
    "One router": "",
    "Three routers": "-routers 3",
    "One router, restarted halfway": "-restarts 1",
    "One router, scale-out from 6 to 8 engines": "-scale-out 2",
}

ROUTERS = """
## Cache hit rate with vllm-router

The real vllm-router 0.1.17 sends the first {requests:,} requests of the same trace, about a quarter of an hour, to eight simulated
engines. With `kv_aware`, it subscribes to the KV events of one kvctrl replica. With `cache_aware` it uses its own history,
and with `consistent_hash` a session ID that the client sends.

| Token hit rate | `kv_aware` with kvctrl | `cache_aware` | `consistent_hash` |
|---|---|---|---|
{hit_rate}

| Prefill wait, p90 | `kv_aware` with kvctrl | `cache_aware` | `consistent_hash` |
|---|---|---|---|
{wait_p90_seconds}

With one router, `kv_aware` has fewer hits than the router's own policies, but shorter waits, because it weighs hits against load.
It has more hits than `cache_aware` with three routers and after a restart, and never as many as `consistent_hash`. By default, it
counts a hit in L1 as 0.8 of a GPU hit; `--kv-penalty-host 1` added about 1.5 points in one run.

- `cache_aware` runs with `--balance-abs-threshold 8 --cache-threshold 0.1`, which had the best hit rate of five settings on these
  requests. The other policies use their defaults. Every request has an `X-Session-ID` header.
- Each engine's MP server has an L1 of 16,000 chunks with LMCache's eviction defaults, no L2 and no P2P. There is no GPU cache.
- An engine prefills 20,000 tokens per second, one prompt at a time, and then keeps the request open for 5 s.
- The trace runs at up to 30 times its speed, with prompts and chunks shrunk 16-fold. Each figure comes from a single run.
- A restarted router gets its first request 5 s after it is ready, so that it has time to receive the index.
- {notes}

Command: `make bench LEGS=routers TRACE=FILE`
"""


def trace_row_name(label: str, figure: str) -> str:
    """Returns the name of a row of the trace benchmark in benchmarks.json."""
    return f"{label}: {figure}"


def router_row_name(scenario: str, policy: str, figure: str) -> str:
    """Returns the name of a row of the routers benchmark in benchmarks.json."""
    return f"{scenario}, {policy}: {figure}"


def by_name(leg: dict[str, Any]) -> dict[str, float]:
    return {row["what"]: row["ours"] for row in leg["rows"]}


def trace_hit_rates(leg: dict[str, Any]) -> dict[str, float]:
    """Returns the hit rate of each run of the trace benchmark, by its label."""
    return {label: by_name(leg)[trace_row_name(label, "hit rate")] for label in TRACE_RUNS.values()}


def trace_section(leg: dict[str, Any]) -> str:
    found = by_name(leg)
    rows = ["| {} | {:.1f}% | {:.2f} | {:.2f} s |".format(
        label, *(found[trace_row_name(label, figure)] for figure in ("hit rate", "load imbalance", "p90 wait")))
        for label in TRACE_RUNS.values()]
    return TRACE.format(notes=" ".join(leg["notes"]), rows="\n".join(rows), kvctrl=found[ESTIMATED + "kvctrl"],
                        restarted=found[ESTIMATED + "kvctrl with router restarts"],
                        unlimited=found[ESTIMATED + "unlimited"], p2p=found[ESTIMATED + "round_robin with P2P"])


def routers_section(leg: dict[str, Any]) -> str:
    found = by_name(leg)

    def table(figure: str, cell: str) -> str:
        return "\n".join(
            " | ".join([f"| {scenario}", *(cell.format(found[router_row_name(scenario, policy, figure)]) for policy in ROUTER_POLICIES)]) + " |"
            for scenario in ROUTER_SCENARIOS)

    return ROUTERS.format(requests=ROUTER_REQUESTS, notes=" ".join(leg["notes"]),
                          hit_rate=table("hit_rate", "{:.1f}%"), wait_p90_seconds=table("wait_p90_seconds", "{:.2f} s"))
