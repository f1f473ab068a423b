"""The section of docs/benchmarks.md about the production-stack wrapper."""

from statistics import median
from typing import Any

from document_routing import samples

# The cases of routerbench, with their names on the page and the number of samples that are drawn from their traces.
WORKLOADS = {"short": ("Short chats", 1), "chat": ("Mooncake's chats", 2), "agents": ("Coding sessions", 4)}
# The policies, by router replicas and setup.
WRAPPER, AFFINITY = (1, "stack:wrapper"), (1, "stack:session")
BASELINES = {
    (1, "stack:roundrobin"): "Round robin",
    AFFINITY: "Session affinity",
    (1, "stack:longest"): "Longest prefix",
    (1, "stack:longest+sessions"): "Longest prefix, with session IDs",
}
POLICIES = {
    WRAPPER: "**Wrapper**",
    (1, "stack:wrapper+sessions"): "Wrapper, with session IDs",
    (1, "stack:wrapper+unstreamed"): "Wrapper, without streaming",
    (3, "stack:wrapper"): "Wrapper, three router replicas",
    **BASELINES,
}

SECTION = """
## Routing with production-stack

This benchmark compares [kvctrl's wrapper](routing.md#production-stack) with production-stack's round robin and session affinity, and with the
longest prefix, which is the rule of the router's own `kvaware` logic and of the wrapper in kvctrl 0.9.0. That rule has its default threshold,
so it ignores a hit that leaves more than 2,000 tokens to compute. Sample by sample, the wrapper's p90
time to first token is the following multiple of the best of those policies:

{ratios}

| Traffic | Policy | Token hit rate | Time to first token, p90 | Busiest engine's share of requests |
|---|---|---|---|---|
{rows}

Each figure is the median over the samples of conversations that were drawn from a trace, and the p90 is followed by its range.

The two public traces, the four simulated engines and the method are those of the [previous section](#routing-with-real-routers), without disks.
The short chats are generated. They share a system prompt of 1,024 tokens, and have one to five turns, 20 s apart, each of which adds 100 to
1,500 tokens. Their chunks have 256 tokens, and their rate ramps up during the warm-up, so one engine caches the system prompt first.

The wrapper, the router's two policies and its request statistics are the real code, from production-stack a6c01db0. The benchmark calls them in
virtual time, without the router's HTTP server, and reimplements the longest prefix rule. A model of the index answers the lookups, and lags
behind the caches by up to one second. **The time to tokenize and look up a prompt is not included,** and round robin and affinity need neither.

Command: `make bench LEGS=production-stack TRACE=FILE AGENT_TRACE='traces/*.json' PRODUCTION_STACK=venv/bin/python`
"""


def section(leg: dict[str, Any]) -> str:
    rows = []
    for case, (name, _) in WORKLOADS.items():
        traffic = f"{name}, {median(samples(leg, case, *WRAPPER, 'requests_per_second')):.1f} requests/s"
        for policy, label in POLICIES.items():
            hits, waits, shares = (samples(leg, case, *policy, figure) for figure in ("hit_rate", "wait_p90_seconds", "busiest_share"))
            wait = f"{median(waits):.3g} s" + (f" ({min(waits):.3g} to {max(waits):.3g})" if len(waits) > 1 else "")
            rows.append(f"| {traffic if policy == WRAPPER else ''} | {label} | {median(hits):.1f}% | {wait} | {median(shares):.0f}% |")
    return SECTION.format(ratios="\n".join(comparison(leg, case) for case in WORKLOADS), rows="\n".join(rows))


def comparison(leg: dict[str, Any], case: str) -> str:
    """Returns the list item that compares the wrapper's p90 with that of the best baseline for each sample."""
    waits = {policy: samples(leg, case, *policy, "wait_p90_seconds") for policy in POLICIES}
    ratios = [ours / min(waits[policy][i] for policy in BASELINES) for i, ours in enumerate(waits[WRAPPER])]
    text = f"- **{WORKLOADS[case][0]}:** {', '.join(f'{ratio:.2f}' for ratio in ratios)}."
    if as_good := sum(theirs <= 1.1 * ours for ours, theirs in zip(waits[WRAPPER], waits[AFFINITY])):
        scope = "" if as_good == len(ratios) else f" in {as_good} of the samples"
        text += f" Session affinity, which needs no kvctrl, is as good (within 10%) or better{scope}."
    return text
