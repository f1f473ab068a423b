"""The sections of docs/benchmarks.md that compare routing policies."""

from statistics import mean
from typing import Any

# The runs of kvctrld bench trace that are recorded, by policy, router replicas and router restarts.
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
## Routing through a failover

`kvctrld bench trace` replays Mooncake's conversation trace with a model router that asks three live replicas through `POST /query`,
and the leader is killed meanwhile. Its hit rate was {live:.1f}%, against {perfect:.1f}% with perfect knowledge of the caches.

Command: `make bench LEGS=trace TRACE=FILE`
"""

# The cases of routerbench, and the columns of the page. Chats with L2 were measured with only one workload.
CASES = ("rollout", "agents-l2", "agents", "chat-l2", "chat")
COLUMNS = {"agents-l2": "Agents, disks", "rollout": "Agents, disks, rollout", "agents": "Agents, no disks", "chat": "Chat, no disks"}
# The setups of routerbench, with their names on the page.
SETUPS = {
    "kv_aware+kvctrl": "`kv_aware` with kvctrl",
    "kv_aware+kvctrl:affinity": "`kv_aware` with kvctrl and affinity",
    "kv_aware": "`kv_aware`",
    "kv_aware:affinity": "`kv_aware` with affinity",
    "cache_aware": "`cache_aware`",
    "consistent_hash": "`consistent_hash`",
    "precise+kvctrl": "llm-d precise with kvctrl",
    "approximate": "llm-d approximate",
}
STATELESS = "consistent_hash"  # chooses alike on every replica, and is measured with one

# The flags of kvctrld estimate for routerbench's fleet.
FLEET_FLAGS = "--servers 4 --capacity-tokens 2048000 --compute 10000 --warm-up 15m"
L2_FLAGS = "--l2-capacity-tokens 16384000 --l2-speed 45000"
ESTIMATE_FLAGS = {
    "rollout": f"--chunk-size 1024 {L2_FLAGS} --rollout",
    "agents-l2": f"--chunk-size 1024 {L2_FLAGS}",
    "agents": "--chunk-size 1024",
    "chat-l2": f"--chunk-size 512 {L2_FLAGS}",
    "chat": "--chunk-size 512",
}

CONCLUSION = """\
- **[Routing](#routing-with-real-routers) gains if the servers have local disks.** With coding agents, three vllm-router replicas carried
  {stable} with kvctrl as with the engines' own events. In a rollout, one llm-d replica carried
  {rollout} as with its own history. Without disks, kvctrl gained nothing over the engines'
  events, and in a stable fleet, routing agents by session ID did about as well.
"""

ROUTERS = """
## Routing with real routers

vllm-router 0.1.17 and llm-d's endpoint picker 1.0.0 route public traces to four simulated engines, with and without a real kvctrl
replica. The table shows the **goodput**: the highest number of requests per second at which 90% get their first token within 5 s. It ranks
policies better than the hit rate, which ignores queues.

{table}

Each figure is the mean over four workloads of agents or two of chats, followed by their range. All setups get the same workloads. A goodput
of 0 means that the lowest rate tried missed the objective, and a dash that it was not measured. The data file also has hit rates and waits.

**In the rollout, vllm-router is told the new addresses in advance,** because it [reads its event sources only at
startup](routing.md#when-addresses-change). Its `kv_aware` figures there are thus a best case. llm-d learns of each pod as it appears,
but was not measured with precise scoring from the engines' own events, which may be its best setup without kvctrl.

| Setup | What the router knows | Settings |
|---|---|---|
| `kv_aware` with kvctrl | L1 and L2 | `--kv-penalty-host 1 --kv-penalty-disk 1 --router-temperature 1` |
| `kv_aware` | L1, from the engines' own KV events | The same |
| Either, with affinity | Also session IDs | Also `--kv-aware-session-affinity-ttl-secs 3600` |
| `cache_aware` | Its own history | `--balance-abs-threshold 8 --cache-threshold 0.1`. Thresholds of 4 and the defaults did worse, and 16 the same |
| `consistent_hash` | Session IDs | The defaults |
| llm-d precise with kvctrl | L1 and L2 | The affinity filter and the token load scorer, as in [our values file](kubernetes.md#llm-d) |
| llm-d approximate | Its own history | The same plugins, with an index as large as the caches |

**Traffic.** The agents are the Claude Code sessions of [kv-cache-tester](https://github.com/callanjfox/kv-cache-tester), without those that
have subagents or files of 4 MiB or more. The chats are [Mooncake](https://github.com/kvcache-ai/Mooncake)'s conversation trace, whose
session IDs are inferred from prefixes. The rate grows by adding conversations, in steps of 40%, and the goodput is interpolated
between two steps. A run measures 20 minutes, after 15 minutes of warm-up. Router replicas get requests at random.

**Fleet.** An engine prefills 10,000 tokens per second, one prompt at a time, and then keeps the request open for 5 s. Its MP server has an
L1 of 2 million tokens, and optionally a disk of 16 million, which reads 45,000 tokens per second with `--l2-prefetch-policy retain`.
There is no GPU cache and no P2P, and decoding takes no capacity. In the rollout, one engine and its MP server are replaced every five
minutes. They get a new address and an empty L1, and keep the disk.

**Method.** The engines run in virtual time, in lockstep with the routers. Routers break ties at random, so runs vary.
A turn of a conversation is sent at its recorded time, or one second after the first token of the previous turn if that is later.
Routers learn of a change within one second of virtual time. A chunk has 1,024 tokens for agents and 512 for chats. It is sent
as 4 tokens, and settings that count tokens shrink with it. llm-d is called through Envoy's ext_proc protocol, without Envoy.

Command: `make bench LEGS=routers TRACE=FILE AGENT_TRACE='traces/*.json'`

### Estimated and measured hit rates

For the same workloads, `kvctrld estimate` predicts the hit rates of `kv_aware` with kvctrl, `cache_aware` and `consistent_hash`. The mean of
each case was within {mean_error:.1f} points of what vllm-router reached, and each single workload within {largest_error:.1f}. The error is largest
where a policy overloads a server, because a few chance decisions then change the result. In {agreed} of {compared} comparisons, the
[verdict](design/estimate.md#the-verdict) was the one that the real router's results lead to.

These commands print one of the estimates:

```sh
go run ./bench/internal/routerbench -chat FILE -agents 'traces/*.json' -write-workloads .
kvctrld estimate rollout-1.jsonl {flags}
```
"""


def trace_row_name(label: str, figure: str) -> str:
    """Returns the name of a row of the trace benchmark in benchmarks.json."""
    return f"{label}: {figure}"


def router_row_name(case: str, replicas: int, setup: str, seed: int, figure: str) -> str:
    """Returns the name of a row of the routers benchmark in benchmarks.json."""
    return f"{case}/{replicas}/{setup}: {figure}, seed {seed}"


def by_name(leg: dict[str, Any]) -> dict[str, float]:
    return {row["what"]: row["ours"] for row in leg["rows"]}


def samples(leg: dict[str, Any], case: str, replicas: int, setup: str, figure: str) -> list[float]:
    """Returns a figure of the routers benchmark for each seed."""
    prefix = router_row_name(case, replicas, setup, 0, figure).removesuffix("0")
    return [value for name, value in by_name(leg).items() if name.startswith(prefix)]


def trace_section(leg: dict[str, Any]) -> str:
    found = by_name(leg)
    return TRACE.format(live=found[trace_row_name("kvctrl", "hit rate")], perfect=found[ESTIMATED + "kvctrl"])


def with_range(values: list[float]) -> str:
    """Formats the mean of some values, followed by their range if they differ."""
    if not values:
        return "-"
    spread = f" ({min(values):.2f} to {max(values):.2f})" if min(values) < max(values) else ""
    return f"{mean(values):.2f}{spread}"


def goodput_table(leg: dict[str, Any]) -> str:
    """Returns a table with a row for each setup and number of replicas, and a column for each case."""
    rows = [["Setup", "Replicas", *COLUMNS.values()], ["---"] * (2 + len(COLUMNS))]
    for replicas in (1, 3):
        for setup, label in SETUPS.items():
            goodputs = [samples(leg, case, replicas, setup, "goodput") for case in COLUMNS]
            if any(goodputs):
                rows.append([label, "any" if setup == STATELESS else str(replicas), *map(with_range, goodputs)])
    return "\n".join("| " + " | ".join(row) + " |" for row in rows)


def gain(leg: dict[str, Any], case: str, replicas: int, setup: str, baseline: str) -> str:
    """Formats the ratio of two mean goodputs, followed by the range of that ratio over the workloads."""
    ours, theirs = (samples(leg, case, replicas, name, "goodput") for name in (setup, baseline))
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    return f"{mean(ours) / mean(theirs):.1f} times as much traffic ({min(ratios):.1f} to {max(ratios):.1f} by workload)"


def conclusion(leg: dict[str, Any]) -> str:
    """Returns the item about routing in the list that opens the page."""
    return CONCLUSION.format(stable=gain(leg, "agents-l2", 3, "kv_aware+kvctrl", "kv_aware"),
                             rollout=gain(leg, "rollout", 1, "precise+kvctrl", "approximate"))


def measured_verdicts(leg: dict[str, Any], case: str, replicas: int) -> list[bool]:
    """Applies the rule of kvctrld estimate's verdict to what vllm-router reached with and without kvctrl, for each seed."""
    def improves(our_hits: float, our_wait: float, their_hits: float, their_wait: float) -> bool:
        saves_work = our_hits - their_hits >= 0.05 * (100 - their_hits)
        return their_wait >= max(1.5 * our_wait, our_wait + 0.25) or saves_work and our_wait < max(1.5 * their_wait, their_wait + 0.25)

    return list(map(improves, *(samples(leg, case, replicas, setup, figure)
                                for setup in ("kv_aware+kvctrl", "cache_aware") for figure in ("hit_rate", "wait_p90_seconds"))))


def estimate_accuracy(leg: dict[str, Any]) -> dict[str, float]:
    """Compares kvctrld estimate with vllm-router, and returns the figures by their names in ROUTERS."""
    errors: list[list[float]] = []  # for each case, number of replicas and policy, by seed
    agreed: list[bool] = []
    pairs = (("kvctrl_vllm_router", "kv_aware+kvctrl"), ("vllm_router_history", "cache_aware"), ("session_affinity", STATELESS))
    for case in CASES:
        for replicas in (1, 3):
            for policy, setup in pairs:
                estimates = samples(leg, case, replicas, "estimate", policy)
                hit_rates = samples(leg, case, 1 if setup == STATELESS else replicas, setup, "hit_rate")
                errors.append([estimated - measured for estimated, measured in zip(estimates, hit_rates, strict=False)])
            verdicts = zip(samples(leg, case, replicas, "estimate", "improves"), measured_verdicts(leg, case, replicas), strict=False)
            agreed += [bool(estimated) == measured for estimated, measured in verdicts]
    return {"mean_error": max(abs(mean(by_seed)) for by_seed in errors if by_seed),
            "largest_error": max(abs(error) for by_seed in errors for error in by_seed),
            "agreed": sum(agreed), "compared": len(agreed)}


def routers_section(leg: dict[str, Any]) -> str:
    return ROUTERS.format(table=goodput_table(leg), flags=f"{FLEET_FLAGS} \\\n  {ESTIMATE_FLAGS['rollout']}", **estimate_accuracy(leg))
