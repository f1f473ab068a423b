"""The sections of RESULTS.md that compare routing policies."""

from statistics import mean
from typing import Any, NamedTuple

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

# The rows of the table: a case of routerbench, its name on the page, and the router.
CASES = (
    ("rollout", "Coding, disks, rollout", "llm-d"),
    ("rollout-stable", "Coding, disks, rollout with stable addresses", "vllm-router"),
    ("agents-l2", "Coding, disks", "vllm-router"),
    ("agents", "Coding, no disks", "vllm-router"),
    ("chat", "Chats, no disks", "vllm-router"),
)
STATELESS = "consistent_hash"  # chooses alike on every replica, and is measured with one
# Its columns, with their setups of routerbench for each router. A cell shows the best one.
COLUMNS = {
    "kvctrl": {"llm-d": ["precise+kvctrl"], "vllm-router": ["kv_aware+kvctrl"]},
    "Engines' events": {"llm-d": ["precise"], "vllm-router": ["kv_aware"]},
    "Own history": {"llm-d": ["approximate"], "vllm-router": ["cache_aware"]},
    "Sessions": {"llm-d": ["precise:affinity"], "vllm-router": ["kv_aware:affinity", STATELESS]},
    "Sessions and kvctrl": {"llm-d": ["precise+kvctrl:affinity"], "vllm-router": ["kv_aware+kvctrl:affinity"]},
}

# The flags of kvctrld estimate for routerbench's fleet. It has no model of a rollout with stable addresses.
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
**[Routing](../bench/RESULTS.md#routing-with-real-routers) gains most when pods are replaced and their disks survive.** In such a rollout with
coding assistants, llm-d served {llm_d.average} with kvctrl as in its best setup without it ({llm_d.spread}, depending on the workload).
With stable addresses, vllm-router gained nothing over session affinity. For clients without session IDs, it served
{vllm_router.average} as with its best other policy ({vllm_router.spread}).
Without disks, kvctrl gained nothing over the engines' own KV events.
"""

ROUTERS = """
## Routing with real routers

llm-d's endpoint picker 1.0.0 and vllm-router 0.1.17 route public traces to four simulated engines, with and without a real kvctrl
replica. The table shows the **goodput**: the highest number of requests per second at which 90% get their first token within 5 s. It ranks
policies better than the hit rate, which ignores queues.

{table}

Each figure is the mean over four coding workloads or two chat workloads, followed by their range. All setups get the same workloads. A goodput
of 0 means that the lowest rate tried missed the objective, and a dash that it was not measured. The data file also has hit rates and waits.

The columns say how the router finds a prompt's cache:

- **kvctrl** reports L1 and L2. The routers are set up as in [Routing](../docs/mp/routing.md), with precise scoring or `kv_aware`.
- **The engines' events** cover only L1. The settings are the same.
- **Its own history** is llm-d's approximate index, made as large as the caches, or vllm-router's `cache_aware` with the best settings
  that we found, `--balance-abs-threshold 8 --cache-threshold 0.1`.
- **Sessions** adds the router's session affinity to the engines' events, so clients must identify their conversations. For vllm-router, the
  column shows `consistent_hash` where affinity was not measured.

**Traffic.** The coding sessions are the Claude Code sessions of [kv-cache-tester](https://github.com/callanjfox/kv-cache-tester), without those that
have subagents or files of 4 MiB or more. The chats are [Mooncake](https://github.com/kvcache-ai/Mooncake)'s conversation trace, whose
session IDs are inferred from prefixes. The rate grows by adding conversations, in steps of 40%, and the goodput is interpolated
between two steps. A run measures 20 minutes, after 15 minutes of warm-up. Router replicas get requests at random.

**Fleet.** An engine prefills 10,000 tokens per second, one prompt at a time, and then keeps the request open for 5 s. Its MP server has an
L1 of 2 million tokens, and optionally a disk of 16 million, which reads 45,000 tokens per second with `--l2-prefetch-policy retain`.
There is no GPU cache and no P2P, and decoding takes no capacity. In a rollout, one engine and its MP server are replaced every five
minutes, without downtime. They keep the disk, but lose L1. llm-d discovers each replacement as a new pod with a new address. For
vllm-router, [the address stays the same](../docs/mp/routing.md#when-addresses-change).

**Method.** The engines run in virtual time, in lockstep with the routers. Routers break ties at random, so runs vary.
A turn of a conversation is sent at its recorded time, or one second after the first token of the previous turn if that is later.
Routers learn of a change within one second of virtual time. A chunk has 1,024 tokens for coding sessions and 512 for chats. It is sent
as 4 tokens, and settings that count tokens shrink with it. llm-d is called through Envoy's ext_proc protocol, without Envoy.

Command: `make bench LEGS=routers TRACE=FILE AGENT_TRACE='traces/*.json'`

### Estimated and measured hit rates

For the same workloads, `kvctrld estimate` predicts the hit rates of `kv_aware` with kvctrl, `cache_aware` and `consistent_hash`. The mean of
each case was within {mean_error:.1f} points of what vllm-router reached, and each single workload within {largest_error:.1f}. The error is largest
where a policy overloads a server, because a few chance decisions then change the result. In {agreed} of {compared} comparisons, the
[verdict](../cmd/kvctrld/internal/estimate/DESIGN.md#the-verdict) agreed with the real router's results.

These commands print one of the estimates:

```sh
go run ./bench/internal/routerbench -chat FILE -agents 'traces/*.json' -write-workloads .
kvctrld estimate agents-l2-1.jsonl {flags}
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
    if setup == STATELESS:
        replicas = 1
    prefix = router_row_name(case, replicas, setup, 0, figure).removesuffix("0")  # the name without the seed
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


def best_goodputs(leg: dict[str, Any], case: str, replicas: int, setups: list[str]) -> list[float]:
    """Returns the goodput for each seed of the setup with the highest mean, or nothing if none was measured."""
    by_setup = [samples(leg, case, replicas, setup, "goodput") for setup in setups]
    return max((goodputs for goodputs in by_setup if goodputs), key=mean, default=[])


def goodput_table(leg: dict[str, Any]) -> str:
    """Returns a table with a row for each case and number of router replicas, and a column for each kind of setup."""
    rows = [["Traffic and fleet", "Router replicas", *COLUMNS], ["---"] * (2 + len(COLUMNS))]
    for case, label, router in CASES:
        for replicas in (1, 3):
            cells = [with_range(best_goodputs(leg, case, replicas, setups[router])) for setups in COLUMNS.values()]
            rows.append([label if replicas == 1 else "", f"{replicas} × {router}", *cells])
    return "\n".join("| " + " | ".join(row) + " |" for row in rows)


class Gain(NamedTuple):
    average: str
    spread: str


def gain(leg: dict[str, Any], case: str, setup: str, baselines: list[str]) -> Gain:
    """Formats the ratio of a setup's mean goodput to that of the best baseline, and its range, for one router replica."""
    ours, theirs = samples(leg, case, 1, setup, "goodput"), best_goodputs(leg, case, 1, baselines)
    ratios = [our / their for our, their in zip(ours, theirs, strict=True)]
    return Gain(f"{mean(ours) / mean(theirs):.1f} times as many requests", f"{min(ratios):.1f} to {max(ratios):.1f} times")


def rollout_gain(leg: dict[str, Any]) -> Gain:
    """Formats what llm-d gains from kvctrl in a rollout, over its best setup without kvctrl."""
    return gain(leg, "rollout", "precise+kvctrl", ["precise", "precise:affinity", "approximate"])


def conclusion(leg: dict[str, Any]) -> str:
    """Returns the item about routing in the list that opens the page."""
    stable_gain = gain(leg, "rollout-stable", "kv_aware+kvctrl", ["kv_aware", "cache_aware"])
    return CONCLUSION.format(llm_d=rollout_gain(leg), vllm_router=stable_gain)


def measured_verdicts(leg: dict[str, Any], case: str, replicas: int) -> list[bool]:
    """Applies the rule of kvctrld estimate's verdict to what vllm-router reached with and without kvctrl, for each seed."""
    def clearly_longer(wait: float, other: float) -> bool:
        return wait >= max(1.5 * other, other + 0.25)

    def improves(our_hits: float, our_wait: float, their_hits: float, their_wait: float) -> bool:
        saves_work = our_hits - their_hits >= 0.05 * (100 - their_hits)  # avoids at least 5% of the misses
        return clearly_longer(their_wait, our_wait) or (saves_work and not clearly_longer(our_wait, their_wait))

    def hits_and_waits(setup: str) -> tuple[list[float], list[float]]:
        return samples(leg, case, replicas, setup, "hit_rate"), samples(leg, case, replicas, setup, "wait_p90_seconds")

    our_hits, our_waits = hits_and_waits("kv_aware+kvctrl")
    their_hits, their_waits = hits_and_waits("cache_aware")
    return list(map(improves, our_hits, our_waits, their_hits, their_waits))


def estimate_accuracy(leg: dict[str, Any]) -> dict[str, float]:
    """Compares kvctrld estimate with vllm-router, and returns the figures by their names in ROUTERS."""
    errors: list[list[float]] = []  # for each case, number of replicas and policy, by seed
    agreed: list[bool] = []
    pairs = (("kvctrl_vllm_router", "kv_aware+kvctrl"), ("vllm_router_history", "cache_aware"), ("session_affinity", STATELESS))
    for case in ESTIMATE_FLAGS:
        for replicas in (1, 3):
            for policy, setup in pairs:
                estimates = samples(leg, case, replicas, "estimate", policy)
                hit_rates = samples(leg, case, replicas, setup, "hit_rate")
                errors.append([estimated - measured for estimated, measured in zip(estimates, hit_rates, strict=False)])
            verdicts = zip(samples(leg, case, replicas, "estimate", "improves"), measured_verdicts(leg, case, replicas), strict=False)
            agreed += [bool(estimated) == measured for estimated, measured in verdicts]
    return {"mean_error": max(abs(mean(by_seed)) for by_seed in errors if by_seed),
            "largest_error": max(abs(error) for by_seed in errors for error in by_seed),
            "agreed": sum(agreed), "compared": len(agreed)}


def routers_section(leg: dict[str, Any]) -> str:
    return ROUTERS.format(table=goodput_table(leg), flags=f"{FLEET_FLAGS} \\\n  {ESTIMATE_FLAGS['agents-l2']}", **estimate_accuracy(leg))
