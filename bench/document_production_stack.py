"""The section of docs/benchmarks.md about the production-stack wrapper."""

from statistics import median
from typing import Any, NamedTuple

from document_routing import by_name


class Workload(NamedTuple):
    name: str
    cache: str  # a key of CPU_GIB
    sample: str  # the traffic and the load, for routerbench
    chunk_tokens: int  # routerbench's for this traffic
    minutes: int  # that are measured
    samples: int


CPU_GIB = {"small": 5, "large": 160}  # LMCache's default, and the guide's setting
CODING = Workload("Coding", "large", "agents:0.2", 1024, 20, 5)
WORKLOADS = (
    CODING,
    Workload("Coding", "small", "agents:0.06", 1024, 20, 25),  # These vary the most.
    *(Workload("Mooncake's chats", cache, "chat:0.75", 512, 10, 2) for cache in ("large", "small")),
    *(Workload("Short chats", cache, "short:0.5", 256, 5, 1) for cache in ("large", "small")),
)
# The fields of stack_replay.Run for each row of a workload, and for each column.
ROUTERS: dict[str, dict[str, Any]] = {"one": {}, "three": {"routers": 3}, "restarted": {"restart": True, "minutes": 5}}
WITHOUT_IDS, WITH_IDS = ("wrapper", "history", "roundrobin"), ("wrapper+ids", "history+ids", "session+ids")
POLICIES = {name: {"policy": name.removesuffix("+ids"), "sessions": name in WITH_IDS} for name in WITHOUT_IDS + WITH_IDS}
PROMPT_SIZES = (2000, 30_000)

SECTION = """
## Routing with production-stack

This benchmark compares [kvctrl's wrapper](routing.md#production-stack) with a router that has no kvctrl. The strongest such router
applies the wrapper's cost function to its own **history** alone. The other two are production-stack's round robin and session affinity.

On the coding sessions with the large cache, the wrapper's p90 time to first token is {three} than with history alone
if there are three routers, and {restarted} in the five minutes after a router's restart. Where the index adds nothing, the wrapper is
usually a few percent behind, because it waits for the prompt's tokens.

{worst}

A CPU cache that is smaller than the GPU's cannot hold long conversations, so the index cannot find them. If the wrapper has moved a session
away from a busy engine, another router, or the same one after a restart, then sends it back to a cold cache. Session affinity never moves one.

The tables show the p90 time to first token, and the token hit rate. In the first, clients send no session IDs:

| Traffic and CPU cache | Routers | Wrapper | History alone | Round robin |
|---|---|---|---|---|
{without_ids}

In the second, they do:

| Traffic and CPU cache | Routers | Wrapper | History alone | Session affinity |
|---|---|---|---|---|
{with_ids}

Each figure is the median over five samples of the coding sessions (25 with the small cache), or two of Mooncake's chats. The coding samples
differ widely, so the wrapper's p90 is followed by its range. The wrapper was tuned on other samples.

**Traffic.** The two public traces are those of the [benchmark with other routers](#routing-with-real-routers). The short chats are generated. They
share a system prompt of 1,024 tokens, and have one to five turns, 20 s apart, each of which adds 100 to 1,500 tokens. After 15 minutes of
warm-up, a run measures 20 minutes of coding, 10 of Mooncake's chats, or 5 of short chats. Several routers get requests at random.

**Fleet.** Four simulated engines stand for an 8B model on 80 GB GPUs, with the engine plugin. Each caches 448,000 tokens on its GPU. Its CPU cache is
either LMCache's default of 5 GiB (41,000 tokens) or the guide's 160 GiB (1.3 million), and both caches evict the least recently used chunks. An
engine prefills 10,000 tokens per second, one prompt at a time, and loads 150,000 from the CPU cache. It then streams the response for 5 s, which
takes no capacity. Without streaming, a router cannot tell a waiting request from a running one, and balances less well.

**Method.** The wrapper, the router's two policies and its request statistics are the real code, from production-stack a6c01db0. They run in
virtual time, without the router's HTTP server. The index is simulated, and shows the CPU caches without delay. Every call of the wrapper takes
1 ms. Tokenizing takes 7 ms per 1,000 tokens, as it did in vLLM 0.33, and a request that is looked up pays for it twice.

Command: `make bench LEGS=production-stack TRACE=FILE AGENT_TRACE='traces/*.json' PRODUCTION_STACK=venv/bin/python`
"""

CPU = """
### The router's CPU time

The real router gets new chats, eight at a time, and the wrapper looks up every one. The engines and kvctrl are mocks without TLS. They respond
at once and in one piece, so the router has none of its usual work of streaming.

| Prompt | `session` logic | Wrapper | Ratio |
|---|---|---|---|
{rows}

Command: `make bench LEGS=production-stack-cpu PRODUCTION_STACK=venv/bin/python`
"""


def row_name(workload: Workload, routers: str, policy: str, seed: int, figure: str) -> str:
    return f"{workload.sample}/{workload.cache}/{routers}/{policy}: {figure}, seed {seed}"


def cpu_row_name(logic: str, prompt_tokens: int) -> str:
    return f"the router's CPU time for {prompt_tokens:,} tokens, {logic}"


class Results:
    def __init__(self, leg: dict[str, Any]) -> None:
        self._rows = by_name(leg)

    def samples(self, workload: Workload, routers: str, policy: str, figure: str = "wait_p90_seconds") -> list[float]:
        return [self._rows[row_name(workload, routers, policy, seed, figure)] for seed in range(1, 1 + workload.samples)]

    def p90(self, workload: Workload, routers: str, policy: str) -> float:
        return median(self.samples(workload, routers, policy))

    def gain(self, routers: str) -> str:
        """Compares the wrapper with history alone, on the coding sessions."""
        return f"{self.p90(CODING, routers, 'history') / self.p90(CODING, routers, 'wrapper'):.1f} times lower"

    def worst_cases(self) -> str:
        """Names the cases in which the wrapper is more than 10% behind the best alternative that has the same session IDs."""
        cases = [(workload, routers, ours, others) for workload in WORKLOADS for routers in ROUTERS for ours, *others in (WITHOUT_IDS, WITH_IDS)]
        behind = []
        for workload, routers, ours, others in cases:
            if (ratio := self.p90(workload, routers, ours) / min(self.p90(workload, routers, other) for other in others)) > 1.1:
                ids = "with" if ours in WITH_IDS else "without"
                behind.append(f"\n- {workload.name}, {workload.cache} cache, {routers} router{'s' * (routers == 'three')}, {ids} session IDs: "
                              f"{ratio - 1:.0%} higher")
        summary = f"In {len(cases) - len(behind)} of {len(cases)} cases, its p90 is within 10% of the best alternative's, or better."
        return summary + (" The others are:\n" + "".join(behind) if behind else "")

    def table(self, policies: tuple[str, ...]) -> str:
        lines = []
        for workload in WORKLOADS:
            rate = median(self.samples(workload, "one", policies[0], "requests_per_second"))
            for routers in ROUTERS:
                traffic = f"{workload.name}, {rate:.1f} requests/s, {CPU_GIB[workload.cache]} GiB" if routers == "one" else ""
                lines.append(f"| {traffic} | {routers.capitalize()} | {' | '.join(self._cell(workload, routers, policy) for policy in policies)} |")
        return "\n".join(lines)

    def _cell(self, workload: Workload, routers: str, policy: str) -> str:
        waits, hits = self.samples(workload, routers, policy), self.samples(workload, routers, policy, "hit_rate")
        spread = f" ({min(waits):.3g} to {max(waits):.3g})" if policy.startswith("wrapper") and len(waits) > 2 else ""
        return f"{median(waits):.3g} s{spread}, {median(hits):.0f}%"


def section(leg: dict[str, Any]) -> str:
    results = Results(leg)
    return SECTION.format(three=results.gain("three"), restarted=results.gain("restarted"), worst=results.worst_cases(),
                          without_ids=results.table(WITHOUT_IDS), with_ids=results.table(WITH_IDS))


def cpu_section(leg: dict[str, Any]) -> str:
    found, rows = by_name(leg), []
    for size in PROMPT_SIZES:
        theirs, ours = (found[cpu_row_name(logic, size)] for logic in ("session", "kvaware"))
        rows.append(f"| {size:,} tokens | {theirs:.1f} ms | {ours:.1f} ms | {ours / theirs:.1f} |")
    return CPU.format(rows="\n".join(rows))
