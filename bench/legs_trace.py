"""The measurement of how well routers choose that ask kvctrl, R3: a trace of real requests, with the leader killed."""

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

SPEED = 30  # times as fast as the trace
SERVERS = 8


def path_of_trace():
    path = os.environ.get("TRACE")
    if not path:
        raise GaveUp("name the file with the trace in TRACE: https://github.com/kvcache-ai/Mooncake has one in FAST25-release/traces")
    return path


def trial_flags(leg: Leg, path: str) -> dict[str, int]:
    """Returns the flags that shorten the trace in a trial run."""
    with open(path) as f:
        total = sum(1 for _ in f)
    return {"requests": leg.part_of(total)} if leg.part_of(total) < total else {}


def trace(leg):
    """R3: how much of the prompts the chosen server had, beside the policies that need no kvctrl."""
    path = path_of_trace()
    with Coordinators(leg.systems).replicas(3) as system:
        load = system.start_load(f"trace {path}", speed=SPEED, servers=SERVERS, **trial_flags(leg, path))
        first = system.controllers[0].endpoint
        wait_until("the servers are registered", lambda: len(first.request("GET", "/instances")[1]["instances"]) == SERVERS, 600)
        time.sleep(leg.part_of(40))
        next(r for r in system.controllers if r.endpoint.request("GET", "/admin/status")[1]["role"] == "leader").kill()
        ways = load.figures()
    leg.commands += [command.replace(path, "$TRACE") for command in system.commands]
    leg.notes.append("The leader was killed during the run.")
    leg.notes.append(f"The machine's load average was {os.getloadavg()[1]:.0f}, and {ways[0]['blind']} queries got no answer within a second.")
    runs = {(way["policy"], way["routers"], way["router_restarts"]): way for way in ways}
    rows = [Row("R3", trace_row_name(label, figure), unit, runs[run][key]) for run, label in TRACE_RUNS.items()
            for figure, unit, key in (("hit rate", "%", "had_percent"), ("load imbalance", "", "load_imbalance"), ("p90 wait", "s", "wait_p90_s"))]
    asked = ways[0]
    rows[0].want, rows[0].reached = "95 % of perfect knowledge", asked["perfect_percent"] >= 95
    estimated = estimate(leg, path)
    with_p2p = next(variation for variation in estimated["variations"] if variation["p2p"])
    # A trial run is too short for a restart, so its report has no such variation.
    with_restarts = next((variation for variation in estimated["variations"] if variation["router_restart_seconds"]), estimated)
    error = max(abs(100 * estimated["hit_rates"][policy] - way["had_percent"])
                for (policy, routers, restarts), way in runs.items()
                if policy in estimated["hit_rates"] and (policy != "router_history" or (routers, restarts) == (1, 0)))
    return [*rows, Row.most("R3", "requests for which no replica answered", "", asked["blind"], 0),
            *(Row("R3", ESTIMATED + policy, "%", 100 * rate) for policy, rate in estimated["hit_rates"].items()),
            Row("R3", ESTIMATED + "round_robin with P2P", "%", 100 * with_p2p["hit_rates"]["round_robin"]),
            Row("R3", ESTIMATED + "kvctrl with router restarts", "%", 100 * with_restarts["hit_rates"]["kvctrl"]),
            Row.most("R3", "largest difference between estimate and bench trace", "points", error, 2)]


def estimate(leg: Leg, path: str) -> Any:
    """Returns the report of kvctrld estimate for the fleet of the trace benchmark, whose L2 evicts only what exceeds its capacity."""
    flags = {"servers": SERVERS, "capacity-tokens": 4_096_000, "eviction-trigger-watermark": 1, "eviction-ratio": 0, **trial_flags(leg, path)}
    arguments = [f"--{name}={value}" for name, value in flags.items()]
    leg.commands.append(" ".join(["kvctrld estimate $TRACE", *arguments]))
    return json.loads(subprocess.run([leg.systems.binary, "estimate", path, "--json", *arguments], stdout=subprocess.PIPE, check=True).stdout)


def restarts(leg: Leg) -> list[Row]:
    """R4: the hit rate during a rolling restart and after a scale-out, in virtual time. RESTART_SEEDS sets the number of runs."""
    path, seeds = os.path.abspath(path_of_trace()), max(int(os.environ.get("RESTART_SEEDS", 10)), 2)
    figures = leg.go("./coordinator/internal/simulation", "Restart|ScaleOut", "-benchtime", f"{seeds}x", "-sim.requests", path)
    leg.commands[-1] = leg.commands[-1].replace(path, "$TRACE")
    leg.notes.append(f"Each figure is the mean of {seeds} runs.")
    return restart_rows(figures)


def restart_rows(figures: dict[str, dict[str, float]]) -> list[Row]:
    """Returns one row for each metric of each Go benchmark."""
    return [Row("R4", restart_row_name(name, metric), unit, results[metric])
            for name, results in figures.items() for metric, unit in METRICS.items()]


ALONE = {"trace": trace, "restarts": restarts}
