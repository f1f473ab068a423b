"""Compares LMCache with kvctrl as `kvctrld init` sets it up, with TLS and API tokens, and with kvctrl in plaintext."""

import contextlib
import os
import time
from dataclasses import dataclass
from typing import Any

import document_secured as names
import legs_ingest
from coordinators import Coordinators
from legs import Leg, Row
from processes import GaveUp
from systems import System

# The ID of the target in benchmarks.json, for each route.
TARGETS = {names.LOOKUP: "P1", names.QUERY: "R1", names.DIRECTORY_MATCH: "C3", names.DIRECTORY_LOOKUP: "C3"}
TOKENS = 2048
ROUNDS, ROUND_SECONDS = 8, 1
TRACE_REQUESTS = 400
MAX_CPU_RATIO = 1.35  # of a secured to a plaintext /lookup or /query, whose responses are short
MAX_BUSY_SHARE = 0.1  # of all cores; above it, throughput depends on the machine's other work


@dataclass
class Total:
    """The sum of a system's runs."""
    operations: float = 0
    seconds: float = 0
    cpu_us: float = 0

    def rate(self) -> float:
        return self.operations / self.seconds

    def cost(self) -> float:
        """Returns the CPU time per operation, in microseconds."""
        return self.cpu_us / self.operations


def secured(leg: Leg) -> list[Row]:
    """Measures the CPU time of lookups and, on an idle machine, their throughput."""
    idle = not note_if_busy(leg)
    totals = controller_lookups(leg) | coordinator_lookups(leg)

    rows = []
    for work, target in TARGETS.items():
        total = totals[work]
        baseline = total.get(names.LMCACHE)
        for setup in (names.SECURED, names.PLAINTEXT):
            rows.append(Row(target, names.row_name(work, setup, names.CPU), "µs", total[setup].cost(),
                            baseline.cost() if baseline else None))
            if idle:
                rows.append(Row(target, names.row_name(work, setup, names.THROUGHPUT), "/s", total[setup].rate(),
                                baseline.rate() if baseline else None))
        if work in (names.LOOKUP, names.QUERY):
            ratio = total[names.SECURED].cost() / total[names.PLAINTEXT].cost()
            rows.append(Row.most(target, f"{work}: CPU time, secured to plaintext", "x", ratio, MAX_CPU_RATIO))
    return rows


def note_if_busy(leg: Leg) -> bool:
    """Reports whether the machine has other work, and adds a note to the results if so."""
    busy = busy_share()
    if busy >= MAX_BUSY_SHARE:
        leg.notes.append(f"Other work used {busy:.0%} of the CPU, which inflates all times, and latencies most.")
        print(f"  {leg.notes[-1]}", flush=True)
    return busy >= MAX_BUSY_SHARE


def busy_share() -> float:
    """Returns the share of the machine's CPU time that is in use during the next three seconds."""
    def ticks() -> list[int]:
        with open("/proc/stat") as f:
            return [int(field) for field in f.readline().split()[1:9]]

    start = ticks()
    time.sleep(3)
    spent = [after - before for before, after in zip(start, ticks(), strict=True)]
    idle, io_wait = spent[3:5]
    return 1 - (idle + io_wait) / sum(spent)


def controller_lookups(leg: Leg) -> dict[str, dict[str, Total]]:
    """Returns the totals of the controller's lookups, by route and setup."""
    systems = {names.SECURED: leg.systems.one(secured=True), names.PLAINTEXT: leg.systems.one()}
    if leg.systems.package:
        systems[names.LMCACHE] = leg.systems.lmcache()
    with running(leg, systems):
        return {names.LOOKUP: alternate(leg, systems, "lookup")}


def coordinator_lookups(leg: Leg) -> dict[str, dict[str, Total]]:
    """Returns the totals of the coordinator's lookups, by route and setup. LMCache has only one of the routes."""
    coordinators = Coordinators(leg.systems)
    ours = {names.SECURED: coordinators.replicas(1, secured=True), names.PLAINTEXT: coordinators.replicas(1)}
    systems = dict(ours)
    if leg.systems.package:
        systems[names.LMCACHE] = coordinators.lmcache(legs_ingest.LMCACHE_DEFAULT_CHECKPOINT_INTERVAL)
    with running(leg, systems):
        return {names.QUERY: alternate(leg, ours, "mp-lookup", ranks=8, query=True),
                names.DIRECTORY_MATCH: alternate(leg, ours, "mp-lookup", ranks=8, match=True),
                names.DIRECTORY_LOOKUP: alternate(leg, systems, "mp-lookup", ranks=8)}


def running(leg: Leg, systems: dict[str, Any]) -> contextlib.ExitStack:
    """Starts the systems. The returned context stops them, and records their commands."""
    with contextlib.ExitStack() as stack:
        for system in systems.values():
            stack.enter_context(system)
            stack.callback(record_commands, leg, system)
        return stack.pop_all()


def record_commands(leg: Leg, system: System) -> None:
    leg.commands = list(dict.fromkeys(leg.commands + system.commands))


def alternate(leg: Leg, systems: dict[str, Any], kind: str, **flags: Any) -> dict[str, Total]:
    """Sends lookups to the systems in turn, so that changes in the machine's speed affect them all."""
    totals = {setup: Total() for setup in systems}
    for _ in range(leg.part_of(ROUNDS)):
        for setup, system in systems.items():
            run = system.load(kind, tokens=TOKENS, duration=f"{leg.part_of(ROUND_SECONDS)}s", **flags)[0]
            lookups = run["lookups"] - run["unanswered"]
            totals[setup].operations += lookups
            totals[setup].seconds += lookups / run["per_second"]
            totals[setup].cpu_us += lookups * run["controller_cpu_us"]
    return totals


def secured_traces(leg: Leg) -> list[Row]:
    """Replays both traces through agents, beside the previous release and LMCache's coordinator."""
    if not os.environ.get("TRACE") or not os.environ.get("AGENT_TRACE"):
        raise GaveUp("set TRACE to Mooncake's conversation trace, and AGENT_TRACE to the files of kv-cache-tester")
    paths = {"chat": os.path.abspath(os.environ["TRACE"]), "coding": os.path.abspath(os.environ["AGENT_TRACE"])}
    if leg.systems.package:
        paths["lmcache"] = os.path.join(os.path.dirname(leg.systems.package.python), "lmcache")
    leg.notes.append(f"Each run has {leg.part_of(TRACE_REQUESTS)} requests.")
    note_if_busy(leg)
    flags = ["-benchtime=1x", "-timeout=1h", f"-fleet-requests={leg.part_of(TRACE_REQUESTS)}"]
    flags += [f"-fleet-{name}={path}" for name, path in paths.items()]
    cases = leg.go("./tests/e2e", "^BenchmarkFleetCapacity$", *flags)
    for path in paths.values():  # The recorded command should not contain the directories of this machine.
        leg.commands[-1] = leg.commands[-1].replace(path, os.path.basename(path))
    rows = []
    for case, figures in cases.items():
        name = case.partition("/")[2]  # without the name of the Go benchmark
        for unit, value in figures.items():
            if unit == "lmcache-ms":
                rows.append(Row("C2", name, unit, ours=None, lmcache=value))
            else:
                rows.append(Row("C2", name, unit, ours=value))
    return rows


def long_lookups(leg: Leg) -> list[Row]:
    """Measures the CPU time of lookups of 100,000 tokens and more, beside the previous release."""
    note_if_busy(leg)
    cases = leg.go("./tests/e2e", "^BenchmarkLongLookupCPU$", "-benchtime=5x")
    rows = []
    for case, figures in cases.items():
        name = case.partition("/")[2]  # without the name of the Go benchmark
        rows += [Row("R1", name, unit, ours=value) for unit, value in figures.items()]
    return rows


LEGS = {"secured": secured}
ALONE = {"secured-traces": secured_traces, "long-lookups": long_lookups}
