"""Measures the hit rate of routing with kvctrl on a trace of real requests: during a failover (R3) and during restarts (R4)."""

import json
import os
import subprocess
import time
from typing import Any

from coordinators import Coordinators
from document_restarts import METRICS, restart_row_name
from document_routing import ESTIMATED, TRACE_RUNS, trace_row_name
from legs import Leg, Row
from processes import GaveUp, wait_until

SPEED = 30  # the trace is replayed this many times faster than it was recorded
SERVERS = 8
# The name, unit and JSON key of each figure that is reported for a routing policy.
FIGURES = (("hit rate", "%", "had_percent"), ("load imbalance", "", "load_imbalance"), ("p90 wait", "s", "wait_p90_s"))

# The results of kvctrld bench trace, by policy, number of routers and number of router restarts.
Runs = dict[tuple[str, int, int], dict[str, Any]]


def path_of_trace() -> str:
    path = os.environ.get("TRACE")
    if not path:
        raise GaveUp("name the file with the trace in TRACE: https://github.com/kvcache-ai/Mooncake has one in FAST25-release/traces")
    return path


def trial_flags(leg: Leg, path: str) -> dict[str, int]:
    """Returns the flags that shorten the trace in a trial run."""
    with open(path) as f:
        total = sum(1 for _ in f)
    return {"requests": leg.part_of(total)} if leg.part_of(total) < total else {}


def trace(leg: Leg) -> list[Row]:
    """R3: the hit rate of routing with kvctrl, compared with other policies and with the prediction of kvctrld estimate."""
    path = path_of_trace()
    results = replay_with_failover(leg, path)
    with_kvctrl = results[0]
    failed_queries = with_kvctrl["blind"]
    leg.notes.append("The leader was killed during the run.")
    leg.notes.append(f"The machine's load average was {os.getloadavg()[1]:.0f}, and {failed_queries} queries got no answer within a second.")

    runs = {(result["policy"], result["routers"], result["router_restarts"]): result for result in results}
    rows = policy_rows(runs)
    kvctrl_hit_rate = rows[0]
    kvctrl_hit_rate.want = "95 % of perfect knowledge"
    kvctrl_hit_rate.reached = with_kvctrl["perfect_percent"] >= 95
    rows.append(Row.most("R3", "requests for which no replica answered", "", failed_queries, 0))
    return rows + estimate_rows(estimate(leg, path), runs)


def replay_with_failover(leg: Leg, path: str) -> Any:
    """Replays the trace against three replicas and kills the leader meanwhile. Returns the result of each run, with kvctrl's first."""
    with Coordinators(leg.systems).replicas(3) as system:
        load = system.start_load(f"trace {path}", speed=SPEED, servers=SERVERS, **trial_flags(leg, path))
        first = system.controllers[0].endpoint
        wait_until("the servers are registered", lambda: len(first.request("GET", "/instances")[1]["instances"]) == SERVERS, 600)
        time.sleep(leg.part_of(40))
        leader = next(r for r in system.controllers if r.endpoint.request("GET", "/admin/status")[1]["role"] == "leader")
        leader.kill()
        results = load.figures()
    leg.commands += [command.replace(path, "$TRACE") for command in system.commands]
    return results


def policy_rows(runs: Runs) -> list[Row]:
    """Returns one row for each figure of each run."""
    rows = []
    for run, label in TRACE_RUNS.items():
        for figure, unit, key in FIGURES:
            rows.append(Row("R3", trace_row_name(label, figure), unit, runs[run][key]))
    return rows


def estimate_rows(report: Any, runs: Runs) -> list[Row]:
    """Returns the rows for a report of kvctrld estimate: its hit rates, and how far they are from the measured ones."""
    variations = report["variations"]
    with_p2p = next(variation for variation in variations if variation["p2p"])
    # A trial run is too short for a restart, so its report has no such variation.
    with_restarts = next((variation for variation in variations if variation["router_restart_seconds"]), report)
    error = largest_error(report["hit_rates"], runs)

    rows = [Row("R3", ESTIMATED + policy, "%", 100 * rate) for policy, rate in report["hit_rates"].items()]
    rows.append(Row("R3", ESTIMATED + "round_robin with P2P", "%", 100 * with_p2p["hit_rates"]["round_robin"]))
    rows.append(Row("R3", ESTIMATED + "kvctrl with router restarts", "%", 100 * with_restarts["hit_rates"]["kvctrl"]))
    rows.append(Row.most("R3", "largest difference between estimate and bench trace", "points", error, 2))
    return rows


def largest_error(estimated_rates: dict[str, float], runs: Runs) -> float:
    """Returns the largest difference between an estimated and a measured hit rate, in percentage points."""
    errors: list[float] = []
    for (policy, routers, router_restarts), result in runs.items():
        if policy not in estimated_rates:
            continue
        if policy == "router_history" and (routers != 1 or router_restarts != 0):
            continue  # The estimate is for one router that never restarts.
        errors.append(abs(100 * estimated_rates[policy] - result["had_percent"]))
    return max(errors)


def estimate(leg: Leg, path: str) -> Any:
    """Returns the report of kvctrld estimate for the fleet of the trace benchmark, whose L2 evicts only what exceeds its capacity."""
    flags = {"servers": SERVERS, "capacity-tokens": 4_096_000, "eviction-trigger-watermark": 1, "eviction-ratio": 0, **trial_flags(leg, path)}
    arguments = [f"--{name}={value}" for name, value in flags.items()]
    leg.commands.append(" ".join(["kvctrld estimate $TRACE", *arguments]))
    process = subprocess.run([leg.systems.binary, "estimate", path, "--json", *arguments], stdout=subprocess.PIPE, check=True)
    return json.loads(process.stdout)


def restarts(leg: Leg) -> list[Row]:
    """R4: the hit rate during a rolling restart and after a scale-out, in virtual time. RESTART_SEEDS sets the number of runs."""
    path = os.path.abspath(path_of_trace())
    seeds = max(int(os.environ.get("RESTART_SEEDS", 10)), 2)
    figures = leg.go("./coordinator/simulation", "Restart|ScaleOut", "-benchtime", f"{seeds}x", "-sim.requests", path)
    leg.commands[-1] = leg.commands[-1].replace(path, "$TRACE")
    leg.notes.append(f"Each figure is the mean of {seeds} runs.")
    return restart_rows(figures)


def restart_rows(figures: dict[str, dict[str, float]]) -> list[Row]:
    """Returns one row for each metric of each Go benchmark."""
    rows = []
    for name, results in figures.items():
        for metric, unit in METRICS.items():
            rows.append(Row("R4", restart_row_name(name, metric), unit, results[metric]))
    return rows


ALONE = {"trace": trace, "restarts": restarts}
