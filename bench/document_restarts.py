"""The sections of RESULTS.md about rolling restarts and scale-outs."""

import math
from typing import Any

# The scenarios on the page, by the name of their Go benchmark.
RESTARTS = {
    "BenchmarkRestart/none": "No restart",
    "BenchmarkRestart/unheld": "Deregistrations answered at once, as by LMCache's coordinator",
    "BenchmarkRestart/plain": "Deregistrations held",
    "BenchmarkRestart/drain": "With drains",
    "BenchmarkRestart/drain+warm": "With drains and warm-ups",
}
SCALE_OUTS = {"BenchmarkScaleOut/cold": "New servers start empty", "BenchmarkScaleOut/warm": "New servers are warmed up"}
# The metrics of each scenario, with their units.
METRICS = {"hit-%": "%", "hit-error-%": "%", "p90-s": "s", "longest-stall-s": "s", "failed-jobs": "", "saved-%": "%",
           "copied-GB": "GB", "longest-job-s": "s"}

TEXT = """
## Cache hit rate during a rolling restart

A restart stalls the lookups that wait for a stopped P2P peer, and loses cache hits. kvctrl avoids the stall by
[holding the deregistration](../docs/mp/reference/p2p.md#stopping-a-server). Drains recover some of the hits.

Eight simulated MP servers serve the Mooncake trace. Once their caches are full, one is restarted every 5 minutes and stays down for
30 s. Each has 312 GiB of L1, no L2 and a 100 Gbit/s network, and gets no requests during its drain. kvctrl's real index and planners
run in the [deterministic simulation](../coordinator/simulation/DESIGN.md), so the results do not depend on the machine.
{notes} ± is the standard error, and chunks on a peer do not count as hits.

| Scenario | Token hit rate | Time to first token, p90 | Longest lookup stall |
|---|---|---|---|
{restarts}

Drains save {saved:.0f}% of each server's unique data and take up to {longest:.0f} s. They avoid {avoided:.0f}% of the loss in hit
rate, because in a full fleet, every copy displaces something. Even an ideal drain, which takes no time and displaces only the least
recently used chunks, avoids only {ideal:.0f}%.

### Scale-out

When four empty servers join four full ones, warming them up copies {warm_copied:.0f} GB and changes the hit rate of the next 10 minutes by
{warm_scale_out} points. Workloads with large shared prefixes were not measured.

Command: `make bench LEGS=restarts TRACE=FILE`
"""


def restart_row_name(benchmark: str, metric: str) -> str:
    """Returns the name of a row in benchmarks.json."""
    return f"{benchmark.removeprefix('Benchmark')}: {metric}"


def hold_gain(leg: dict[str, Any]) -> str:
    """Returns how held deregistrations change the p90 of the time to first token."""
    rows = {row["what"]: row["ours"] for row in leg["rows"]}
    unheld, held = (rows[restart_row_name(f"BenchmarkRestart/{name}", "p90-s")] for name in ("unheld", "plain"))
    return f"from {unheld:.1f} to {held:.1f} seconds"


def restarts(leg: dict[str, Any]) -> str:
    """Returns both sections."""
    rows = {row["what"]: row["ours"] for row in leg["rows"]}

    def figure(benchmark: str, metric: str) -> float:
        return float(rows[restart_row_name(benchmark, metric)])

    def table_row(benchmark: str, label: str) -> str:
        hit_rate = f"{figure(benchmark, 'hit-%'):.2f}% ± {figure(benchmark, 'hit-error-%'):.2f}"
        p90 = figure(benchmark, "p90-s")
        stall = figure(benchmark, "longest-stall-s")
        return f"| {label} | {hit_rate} | {p90:.2f} s | {stall:.0f} s |"

    def avoided(benchmark: str) -> float:
        """Returns the percentage of the restarts' loss in hit rate that a scenario avoids."""
        without_restarts = figure("BenchmarkRestart/none", "hit-%")
        without_drains = figure("BenchmarkRestart/plain", "hit-%")
        return 100 * (figure(benchmark, "hit-%") - without_drains) / (without_restarts - without_drains)

    def change(before: str, after: str) -> str:
        """Formats the difference between the hit rates of two scenarios, with its standard error."""
        difference = figure(after, "hit-%") - figure(before, "hit-%")
        error = math.hypot(figure(before, "hit-error-%"), figure(after, "hit-error-%"))
        return f"{difference:+.2f} ± {error:.2f}"

    drain = "BenchmarkRestart/drain"
    cold, warm = SCALE_OUTS
    return TEXT.format(
        notes=" ".join(leg["notes"]),
        restarts="\n".join(table_row(benchmark, label) for benchmark, label in RESTARTS.items()),
        avoided=avoided(drain),
        ideal=avoided("BenchmarkRestart/ideal"),
        saved=figure(drain, "saved-%"),
        longest=figure(drain, "longest-job-s"),
        warm_scale_out=change(cold, warm),
        warm_copied=figure(warm, "copied-GB"),
    )
