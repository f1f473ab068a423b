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

# The cases and the setups of routerbench, with their names on the page.
CASES = {"rollout": "Agents, L2, rollout", "agents-l2": "Agents, L2", "agents": "Agents", "chat-l2": "Chat, L2", "chat": "Chat"}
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

ROUTERS = """
## Routing with real routers

vllm-router 0.1.17 and llm-d's endpoint picker 1.0.0 route public traces to four simulated engines, with and without a real kvctrl
replica. **Goodput** is the highest request rate at which 90% of the requests get their first token within 5 s. It ranks policies better
than the hit rate, which ignores queues. The hit rate and the p90 wait for the first token are measured at one rate per case.

![Goodput during a rollout, by setup and number of router replicas, as in the first table](routing.svg)

{tables}

Each figure is the mean over four workloads of agents or two of chats, followed by their range. They are drawn with different seeds, and
all setups get the same ones. Routers break ties at random, so even one workload varied by up to 3 points and 4 s
in five runs on an idle machine.
A figure without a range is from the first seed alone. A goodput of 0 means that even a quarter of the table's rate missed the objective,
and a dash that it was not measured. [Evaluating kvctrl](evaluating.md#when-kvctrl-helps) draws the conclusions.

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
minutes. They get a new address and an empty L1, and keep the disk. vllm-router takes its event sources only at startup, so it is told
the new addresses in advance.

**Method.** The engines run in virtual time, in lockstep with the routers, so other load on the machine only makes a run longer. {notes}
A turn of a conversation is sent at its recorded time, or one second after the first token of the previous turn if that is later.
Routers learn of a change within one second of virtual time. A chunk has 1,024 tokens for agents and 512 for chats. It is sent
as 4 tokens, and settings that count tokens shrink with it. llm-d is called through Envoy's ext_proc protocol, without Envoy.

Command: `make bench LEGS=routers TRACE=FILE AGENT_TRACE='traces/*.json'`

### Estimated and measured hit rates

Each cell has the mean hit rate that `kvctrld estimate` predicts for the workloads above, and the one that vllm-router reached.
Here, `kv_aware` uses kvctrl.

| Case | Replicas | `kvctrl_vllm_router` / `kv_aware` | `vllm_router_history` / `cache_aware` | `session_affinity` / `consistent_hash` | \
Largest error | Same verdict |
|---|---|---|---|---|---|---|
{estimates}

The largest error is that of a single workload, in points. It is high where a policy overloads a server, because a few chance decisions
then change the result. The last column counts the workloads for which the verdict equals the result of the
[same rule](reference/estimate.md#the-model) for the real router at the table's rate.

These commands print the first of the estimates that make up the first row:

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


def rollout_goodputs(leg: dict[str, Any]) -> dict[str, float]:
    """Returns the mean goodput in the rollout, by the name of the setup and its number of replicas."""
    found = {label.replace("`", "") + ("" if setup == STATELESS else f" ({replicas})"): samples(leg, "rollout", replicas, setup, "goodput")
             for setup, label in SETUPS.items() for replicas in (1, 3)}
    return dict(sorted(((label, mean(values)) for label, values in found.items() if values), key=lambda item: -item[1]))


def with_range(values: list[float], decimals: int, unit: str) -> str:
    """Formats the mean of some values, followed by their range if there are several."""
    if not values:
        return "-"
    spread = f" ({min(values):.{decimals}f} to {max(values):.{decimals}f})" if len(values) > 1 else ""
    return f"{mean(values):.{decimals}f}{unit}{spread}"


def case_table(leg: dict[str, Any], case: str) -> str:
    """Returns the results of one case, or nothing if it was not measured."""
    lines, rates = [], []
    for setup, label in SETUPS.items():
        for replicas in (1, 3):
            goodput, hits, wait, rate = (samples(leg, case, replicas, setup, figure)
                                         for figure in ("goodput", "hit_rate", "wait_p90_seconds", "requests_per_second"))
            if hits:
                rates += rate
                cells = [label, "any" if setup == STATELESS else str(replicas),
                         with_range(goodput, 2, "/s"), with_range(hits, 1, "%"), with_range(wait, 1, " s")]
                lines.append("| " + " | ".join(cells) + " |")
    if not lines:
        return ""
    return "\n".join([f"| {CASES[case]} | Replicas | Goodput | Hit rate at {mean(rates):.1f}/s | p90 wait |", "|---" * 5 + "|", *lines, "", ""])


def measured_verdicts(leg: dict[str, Any], case: str, replicas: int) -> list[bool]:
    """Applies the rule of kvctrld estimate's verdict to what vllm-router reached with and without kvctrl, for each seed."""
    def improves(our_hits: float, our_wait: float, their_hits: float, their_wait: float) -> bool:
        saves_work = our_hits - their_hits >= 0.05 * (100 - their_hits)
        return their_wait >= max(1.5 * our_wait, our_wait + 0.25) or saves_work and our_wait < max(1.5 * their_wait, their_wait + 0.25)

    return list(map(improves, *(samples(leg, case, replicas, setup, figure)
                                for setup in ("kv_aware+kvctrl", "cache_aware") for figure in ("hit_rate", "wait_p90_seconds"))))


def estimate_table(leg: dict[str, Any]) -> str:
    """Returns the rows that compare kvctrld estimate with vllm-router."""
    lines = []
    pairs = (("kvctrl_vllm_router", "kv_aware+kvctrl"), ("vllm_router_history", "cache_aware"), ("session_affinity", STATELESS))
    for case, label in CASES.items():
        for replicas in (1, 3):
            columns = [list(zip(samples(leg, case, replicas, "estimate", policy),
                                samples(leg, case, 1 if setup == STATELESS else replicas, setup, "hit_rate"), strict=False))
                       for policy, setup in pairs]
            if not all(columns):
                continue
            verdicts = zip(samples(leg, case, replicas, "estimate", "improves"), measured_verdicts(leg, case, replicas), strict=False)
            agreed = [bool(estimated) == measured for estimated, measured in verdicts]
            means = (" / ".join(f"{mean(side):.1f}%" for side in zip(*column, strict=True)) for column in columns)
            worst = max(abs(estimated - measured) for column in columns for estimated, measured in column)
            lines.append("| " + " | ".join([label, str(replicas), *means, f"{worst:.1f}", f"{sum(agreed)} of {len(agreed)}"]) + " |")
    return "\n".join(lines)


def routers_section(leg: dict[str, Any]) -> str:
    return ROUTERS.format(tables="".join(case_table(leg, case) for case in CASES).rstrip(), estimates=estimate_table(leg),
                          notes=" ".join(leg["notes"]), flags=f"{FLEET_FLAGS} \\\n  {ESTIMATE_FLAGS['rollout']}")
