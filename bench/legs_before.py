"""Compares the CPU time per event and per lookup with that of an older build, in both planes.

Virtual machines rarely count instructions, and their speed drifts by more than the differences of interest. The builds
therefore take turns in short runs. Each pair of runs gives one ratio, and pairs are added until the confidence interval of
the mean ratio is narrow enough.
"""

import contextlib
import math
import os
import statistics
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from coordinators import Coordinators
from legs import MILLION, Leg, Row
from legs_overload import overload_before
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
MAX_RATIO = 1.05
PRECISION = 0.025  # the half-width of the confidence interval at which a load is finished
PAIRS_PER_ROUND, MIN_ROUNDS, MAX_ROUNDS = 6, 2, 8  # each round has new processes
STUDENT_T = 2.2  # for 95% confidence, with at least MIN_ROUNDS * PAIRS_PER_ROUND pairs

# Starts this build and the older one.
Start = Callable[[], contextlib.AbstractContextManager[tuple[System, System]]]


@dataclass
class Samples:
    """The CPU time per operation of both builds, in microseconds. Equal indexes form a pair."""

    current: list[float] = field(default_factory=list)
    older: list[float] = field(default_factory=list)

    def interval(self) -> tuple[float, float]:
        """Returns the 95% confidence interval of the geometric mean of current / older."""
        logs = [math.log(now / then) for now, then in zip(self.current, self.older)]
        mean, margin = statistics.fmean(logs), STUDENT_T * statistics.stdev(logs) / math.sqrt(len(logs))
        return math.exp(mean - margin), math.exp(mean + margin)

    def finished(self) -> bool:
        """Reports whether more pairs would be wasted: the ratio is known precisely, or this build is clearly faster."""
        if len(self.current) < MIN_ROUNDS * PAIRS_PER_ROUND:
            return False
        low, high = self.interval()
        return high < 1 or high / low <= (1 + PRECISION) ** 2

    def row(self, description: str) -> Row:
        """Returns the result, which is undecided if the interval contains MAX_RATIO."""
        low, high = self.interval()
        reached = None if low <= MAX_RATIO < high else high <= MAX_RATIO
        return Row("C8", f"CPU time of {description}: {low:.3f}x to {high:.3f}x in {len(self.current)} pairs", "us",
                   statistics.geometric_mean(self.current), statistics.geometric_mean(self.older), f"at most {MAX_RATIO}x", reached)


def before(leg: Leg) -> list[Row]:
    """Measures this build and the binary that BEFORE names. Row.lmcache holds the older build's result.

    LOADS=lookup selects the loads of that `kvctrld bench` command.
    """
    binary = os.path.abspath(os.environ.get("BEFORE", ""))
    if not os.path.isfile(binary) or not os.access(binary, os.X_OK):
        raise GaveUp("set BEFORE to the path of an older kvctrld binary")

    @contextlib.contextmanager
    def start_coordinators() -> Iterator[tuple[System, System]]:
        coordinators = Coordinators(leg.systems)
        with coordinators.replicas(1) as current, coordinators.replicas(1, binary) as older:
            for system in (current, older):
                system.load("mp-events", placements=leg.part_of(MILLION), duration="0s")
            yield current, older

    @contextlib.contextmanager
    def start_controllers() -> Iterator[tuple[System, System]]:
        with leg.systems.one() as current, leg.systems.one(binary=binary) as older:
            yield current, older

    return compare(leg, COORDINATOR_LOADS, start_coordinators) + compare(leg, CONTROLLER_LOADS, start_controllers)


def compare(leg: Leg, loads: Loads, start: Start) -> list[Row]:
    """Runs each load on both builds in alternating order, and returns one row per load."""
    samples = {description: Samples() for description, (kind, _) in loads.items() if os.environ.get("LOADS") in (None, "", kind)}
    for _ in range(MAX_ROUNDS):
        unfinished = [description for description in samples if not samples[description].finished()]
        if not unfinished:
            break
        with start() as (current, older):
            for description in unfinished:
                kind, flags = loads[description]
                turns = [(current, samples[description].current), (older, samples[description].older)]
                for _ in range(PAIRS_PER_ROUND):
                    turns.reverse()
                    for system, cpu_us in turns:
                        output = system.load(kind, duration="1s", **flags)
                        cpu_us.append((output[0] if isinstance(output, list) else output)["controller_cpu_us"])
            leg.commands += [command for command in dict.fromkeys(current.commands) if command not in leg.commands]
    return [samples[description].row(description) for description in samples]


ALONE = {"before": before, "overload-before": overload_before}
