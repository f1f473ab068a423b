"""The benchmark of an overload, P13: a router sends more pins than the controller can complete, and does not wait for them."""

import contextlib
import dataclasses
import fnmatch
import functools
import math
import os
import random
import resource
from collections import Counter

import document
import document_overload
from controllers import Endpoint
from document_overload import AFTERWARD, ELECTIONS, ENGINES, LOOKUP_P99, PROMPT_MIX, RUNS, SECONDS, SECONDS_WITH_TIMEOUT, SUCCEEDED, USUAL, Run
from flood import OK, TIMEOUT, Flood, Request, Stream, successes_per_second
from legs import Leg, Row
from legs_commands import CPU, VOCABULARY, Fleet, is_follower, require_lmcache
from legs_pins import SHARED_CORES, busy_cores
from processes import GaveUp
from systems import System

WARMUP_SECONDS, USUAL_SECONDS, RECOVERY_SECONDS = 2, 10, 10
LOOKUPS_PER_SECOND = 50
MIN_SUCCEEDED = {2: 70, 6: 50}  # the targets, in percent of the usual rate
MAX_LOOKUP_P99 = 100


class Router:
    """The requests of a router, which it spreads over the followers."""

    def __init__(self, flood: Flood, system: System, prompts: dict[str, list[int]], timeout: float) -> None:
        endpoints = [controller.endpoint for controller in system.controllers]
        self._endpoints = endpoints if len(endpoints) == 1 else list(filter(is_follower, endpoints))
        self._random = random.Random(1)
        self._lookups = [flood.prepare("/lookup", {"tokens": tokens[:min(PROMPT_MIX)]}) for tokens in prompts.values()]
        self._pins: dict[str, list[Request]] = {instance: [] for instance in prompts}
        path = f"/pin?timeout={timeout}s" if timeout else "/pin"
        for instance, tokens in prompts.items():
            for length, weight in PROMPT_MIX.items():
                self._pins[instance] += [flood.prepare(path, {"instance_id": instance, "location": CPU, "tokens": tokens[:length]})] * weight

    def pin(self, instance: str | None = None) -> tuple[Endpoint, Request]:
        pins = self._pins[instance or self._random.choice(list(self._pins))]
        return self._random.choice(self._endpoints), self._random.choice(pins)

    def waiting_clients(self) -> list[Stream]:
        """Returns one client for each engine, because LMCache's controller fails a second command to the same one."""
        return [Stream(functools.partial(self.pin, instance)) for instance in self._pins]

    def lookup(self) -> tuple[Endpoint, Request]:
        return self._random.choice(self._endpoints), self._random.choice(self._lookups)


def term_of(system: System) -> int:
    """Returns the highest Raft term of a system's replicas, or 0 for LMCache's controller."""
    if len(system.controllers) == 1:
        return 0
    return max(int(controller.endpoint.request("GET", "/admin/status")[1]["term"]) for controller in system.controllers)


def p99_milliseconds(stream: Stream) -> float:
    """A request that has failed counts as one that has timed out."""
    seconds = sorted(result.ended - result.sent if result.outcome == OK else TIMEOUT for result in stream.results)
    return 1000 * seconds[math.ceil(0.99 * len(seconds)) - 1]


def measure(leg: Leg, system: System, run: Run) -> dict[str, float | None]:
    """Returns a running system's figures by their labels."""
    rng = random.Random(1)
    prompts = {f"engine-{i}": rng.choices(range(VOCABULARY), k=max(PROMPT_MIX)) for i in range(ENGINES)}
    fleet = Fleet(leg, system, list(prompts), 1)
    with contextlib.ExitStack() as cleanup:
        cleanup.callback(fleet.engines.terminate)
        for instance, tokens in prompts.items():
            fleet.store(instance, tokens[:min(PROMPT_MIX)])
        flood = cleanup.enter_context(contextlib.closing(Flood()))
        router = Router(flood, system, prompts, run.timeout)

        before = router.waiting_clients()
        flood.run(WARMUP_SECONDS, *before)
        start, end = flood.run(leg.part_of(USUAL_SECONDS), *before)
        usual = successes_per_second(before, start, end)
        term = term_of(system)

        pins = Stream(router.pin, rate=run.factor * usual)
        lookups = Stream(router.lookup, rate=LOOKUPS_PER_SECOND)
        start, end = flood.run(leg.part_of(SECONDS_WITH_TIMEOUT if run.timeout else SECONDS), pins, lookups)
        succeeded = successes_per_second([pins], start, end)

        after = router.waiting_clients()
        start, end = flood.run(leg.part_of(RECOVERY_SECONDS), *after)
        afterward = successes_per_second(after, (start + end) / 2, end)
        flood.finish(lookups)
    figures = {USUAL: usual, SUCCEEDED: 100 * succeeded / usual, LOOKUP_P99: p99_milliseconds(lookups),
               AFTERWARD: 100 * afterward / usual, ELECTIONS: None if run.is_lmcache else term_of(system) - term}
    print(f"  {run.name}: {figures}, {dict(Counter(result.outcome for result in pins.results))}", flush=True)
    return figures


def selected_runs() -> list[Run]:
    """Returns the runs that OVERLOAD names, as in 2x,6x-0.5s or *s. The default is all of them."""
    patterns = (os.environ.get("OVERLOAD") or "*").split(",")
    names = [run.name for run in RUNS]
    for pattern in patterns:
        if not fnmatch.filter(names, pattern):
            raise GaveUp(f"no run is named {pattern}: there are {', '.join(names)}")
    return [run for run in RUNS if any(fnmatch.fnmatch(run.name, pattern) for pattern in patterns)]


def prepare(leg: Leg) -> None:
    require_lmcache(leg)
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))


def overload(leg: Leg) -> list[Row]:
    """Measures the selected runs, and keeps the recorded figures of the others."""
    prepare(leg)
    figures = document_overload.figures_of(document.load(document.RESULTS).get("overload", {}).get("rows", []))
    other_work = []
    for run in selected_runs():
        other_work.append(busy_cores())
        system = leg.systems.lmcache() if run.is_lmcache else leg.systems.three()
        with system:
            figures[run] = measure(leg, system, run)
    leg.commands.append("make bench LEGS=overload")
    if max(other_work) > SHARED_CORES:
        leg.notes.append("The machine was shared with other work.")
    return [row for run in RUNS if run in figures and not run.is_lmcache for row in rows_of(run, figures)]


def overload_before(leg: Leg) -> list[Row]:
    """Measures the selected runs with this build and with each binary that BEFORE lists, which Row.lmcache stands for."""
    binaries = [os.path.abspath(path) for path in os.environ.get("BEFORE", "").split(",")]
    if not all(os.path.isfile(binary) and os.access(binary, os.X_OK) for binary in binaries):
        raise GaveUp("set BEFORE to the paths of older kvctrld binaries, separated by commas")
    prepare(leg)
    rows = []
    for run in selected_runs():
        if run.is_lmcache:
            continue
        figures = {}
        for binary in [None, *binaries]:
            print(f"{binary or 'this build'}, with {busy_cores():.1f} cores busy", flush=True)
            with leg.systems.three(binary=binary) as system:
                figures[binary] = measure(leg, system, run)
        for binary in binaries:
            compared = rows_of(run, {run: figures[None], run._replace(is_lmcache=True): figures[binary]})
            rows += [dataclasses.replace(row, what=f"{row.what}, against {os.path.basename(binary)}") for row in compared]
    return rows


def rows_of(run: Run, figures: dict[Run, dict[str, float | None]]) -> list[Row]:
    least = MIN_SUCCEEDED[run.factor]
    targets = {
        SUCCEEDED: (f"at least {least}%", lambda percent: percent >= least),
        ELECTIONS: ("none", lambda terms: terms == 0),
        LOOKUP_P99: (f"under {MAX_LOOKUP_P99} ms", lambda milliseconds: milliseconds < MAX_LOOKUP_P99),
    }
    baseline = figures.get(run._replace(is_lmcache=True), {})
    rows = []
    for label, unit in document_overload.UNITS.items():
        row = Row("P13", run.row_name(label), unit, figures[run][label], baseline.get(label))
        if label in targets:
            row.want, is_reached = targets[label]
            row.reached = is_reached(row.ours)
        rows.append(row)
    return rows


ALONE = {"overload": overload}
