"""The sections of docs/benchmarks.md about rolling restarts and scale-outs."""

import math
from typing import Any

# The scenarios on the page, by the name of their Go benchmark.
RESTARTS = {
    "BenchmarkRestart/none": "No restart",
    "BenchmarkRestart/plain": "Rolling restart",
    "BenchmarkRestart/drain": "With drains",
    "BenchmarkRestart/drain+warm": "With drains and warm-ups",
    "BenchmarkRestart/ideal": "With ideal drains",
}
SCALE_OUTS = {"BenchmarkScaleOut/cold": "New servers start empty", "BenchmarkScaleOut/warm": "New servers are warmed up"}
# The metrics of each scenario, with their units.
METRICS = {"hit-%": "%", "hit-error-%": "%", "p90-s": "s", "longest-stall-s": "s", "failed-jobs": "", "saved-%": "%",
           "copied-GB": "GB", "longest-job-s": "s"}

TEXT = """
## Cache hit rate during a rolling restart

This benchmark replays the Mooncake trace on eight MP servers without L2. From minute 15, when all caches are full, one server is
restarted every 5 minutes and stays down for 30 s. It runs kvctrl's real index and planners against simulated servers in the virtual
time of the [deterministic simulation](../coordinator/internal/simulation/DESIGN.md), so the results do not depend on the machine.
{notes} Runs differ in their network delays and in the order of simultaneous requests, and ± is the standard error.

| Scenario | Token hit rate | Time to first token, p90 | Longest lookup stall | Failed jobs |
|---|---|---|---|---|
{restarts}

Drains avoid {avoided:.0f}% of the loss in hit rate. Capacity is the main limit: a restart takes an eighth of a full fleet's memory away,
so something must be evicted. An ideal drain, which takes no time and displaces only the least recently used chunks, avoids {ideal:.0f}%.
The real drains saved {saved:.0f}% of each server's unique data on average, and took up to {longest:.0f} s, during which the server was
out of service. They also prevent the stalls that a [stopped P2P peer](reference/drains.md#stopping-a-p2p-server) causes,
which the ideal drain does not. Adding warm-ups changed the hit rate by {warm_restart} points.

With caches that never fill (`-sim.capacity 100000`, one separate run), drains saved everything and avoided 81% of the loss. They took up
to 214 s, during which the router did not use the server.

- The figures cover the requests from minute 15 on. A hit is a chunk on the server that the router selects, not one on a peer.
- Each L1 holds 10,000 chunks of 256 tokens, which is 312 GiB at 128 KiB per token. After a start, it grows from 20 GiB at an assumed 2 GiB/s.
- Each server sends to its peers at 100 Gbit/s. The router stops using a server when its drain or restart begins.

### Scale-out

Four full servers are joined by four new ones at minute 15. The figures cover the next 10 minutes.

| Scenario | Token hit rate | Time to first token, p90 | Longest lookup stall | Failed jobs |
|---|---|---|---|---|
{scale_outs}

Warm-ups changed the hit rate by {warm_scale_out} points, and copied {warm_copied:.0f} GB to do so. Workloads with large shared
prefixes were not measured.

Command: `make bench LEGS=restarts TRACE=FILE`
"""


def restart_row_name(benchmark: str, metric: str) -> str:
    """Returns the name of a row in benchmarks.json."""
    return f"{benchmark.removeprefix('Benchmark')}: {metric}"


def restarts(leg: dict[str, Any]) -> str:
    """Returns both sections."""
    rows = {row["what"]: row["ours"] for row in leg["rows"]}

    def figure(benchmark: str, metric: str) -> float:
        return float(rows[restart_row_name(benchmark, metric)])

    def table(scenarios: dict[str, str]) -> str:
        return "\n".join(f"| {label} | {figure(name, 'hit-%'):.2f}% ± {figure(name, 'hit-error-%'):.2f} | {figure(name, 'p90-s'):.2f} s | "
                         f"{figure(name, 'longest-stall-s'):.0f} s | {figure(name, 'failed-jobs'):g} |"
                         for name, label in scenarios.items())

    def avoided(scenario: str) -> float:
        none, plain, rate = (figure(f"BenchmarkRestart/{name}", "hit-%") for name in ("none", "plain", scenario))
        return 100 * (rate - plain) / (none - plain)

    def change(before: str, after: str) -> str:
        error = math.hypot(figure(before, "hit-error-%"), figure(after, "hit-error-%"))
        return f"{figure(after, 'hit-%') - figure(before, 'hit-%'):+.2f} ± {error:.2f}"

    drain = "BenchmarkRestart/drain"
    cold, warm = SCALE_OUTS
    return TEXT.format(notes=" ".join(leg["notes"]), restarts=table(RESTARTS), scale_outs=table(SCALE_OUTS),
                       avoided=avoided("drain"), ideal=avoided("ideal"), saved=figure(drain, "saved-%"),
                       longest=figure(drain, "longest-job-s"), warm_restart=change(drain, drain + "+warm"),
                       warm_scale_out=change(cold, warm), warm_copied=figure(warm, "copied-GB"))
