"""Compares the CPU time per event and per lookup with that of an older build, in both planes."""

import os

from coordinators import Coordinators
from legs import MILLION, Leg, Row
from processes import GaveUp
from systems import System

# Maps the description of a load to the `kvctrld bench` command and its flags.
Loads = dict[str, tuple[str, dict[str, int]]]

COORDINATOR_LOADS: Loads = {
    "an MP event entry, 8 ranks": ("mp-events", {"ranks": 8}),
    "an MP event entry, 1 rank, with token IDs": ("mp-events", {"ranks": 1, "token_ids": 256}),
    "/directory/lookup, 2048 tokens": ("mp-lookup", {"tokens": 2048}),
    "/directory/match, 2048 tokens": ("mp-lookup", {"tokens": 2048, "match": True}),
    "/query, 2048 tokens": ("mp-lookup", {"tokens": 2048, "query": True}),
}
CONTROLLER_LOADS: Loads = {
    "a worker's admit or evict": ("events", {"capacity": 10_000}),
    "/lookup, 2048 tokens": ("lookup", {"tokens": 2048}),
}
ROUNDS = 5
MAX_RATIO = 1.05


def before(leg: Leg) -> list[Row]:
    """Measures this build and the binary that BEFORE names. Row.lmcache holds the older build's result."""
    binary = os.path.abspath(os.environ.get("BEFORE", ""))
    if not os.path.isfile(binary) or not os.access(binary, os.X_OK):
        raise GaveUp("set BEFORE to the path of an older kvctrld binary")
    coordinators = Coordinators(leg.systems)
    with coordinators.replicas(1) as current, coordinators.replicas(1, binary) as older:
        for system in (current, older):
            system.load("mp-events", placements=leg.part_of(MILLION), duration="0s")
        rows = compare(leg, COORDINATOR_LOADS, current, older)
    with leg.systems.one() as current, leg.systems.one(binary=binary) as older:
        return rows + compare(leg, CONTROLLER_LOADS, current, older)


def compare(leg: Leg, loads: Loads, current: System, older: System) -> list[Row]:
    """Runs each load on both systems in alternating order, and returns one row per load."""
    cpu_us: dict[tuple[str, System], list[float]] = {}
    for round_number in range(ROUNDS):
        for description, (kind, flags) in loads.items():
            for system in (current, older) if round_number % 2 else (older, current):
                output = system.load(kind, duration=f"{leg.part_of(3)}s", **flags)
                result = output[0] if isinstance(output, list) else output
                cpu_us.setdefault((description, system), []).append(result["controller_cpu_us"])
    leg.commands += dict.fromkeys(current.commands)
    rows = []
    for description in loads:
        # Other processes can only slow a run down, so the fastest run is the best estimate.
        now, then = min(cpu_us[description, current]), min(cpu_us[description, older])
        rows.append(Row("C8", f"CPU time of {description}", "us", now, then, f"at most {MAX_RATIO}x", now <= MAX_RATIO * then))
    return rows


ALONE = {"before": before}
