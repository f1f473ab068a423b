"""The measurements, leg by leg. Each leg returns the rows for its targets."""

import os
import re
import subprocess
import time
from dataclasses import dataclass

import wrk
from processes import GaveUp

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
MILLION = 1_000_000


@dataclass
class Row:
    """One row of the table. A value is None if it could not be measured."""
    target: str  # the ID of its target, such as P1
    what: str
    unit: str
    ours: float | None
    lmcache: float | None = None
    want: str = ""  # the target in words
    reached: bool | None = None  # None: not decided, or there is no target

    @classmethod
    def times(cls, target, what, unit, ours, lmcache, factor):
        """A row whose target is at least factor times LMCache's result or, for a factor below 1, at most that."""
        reached = None
        if ours is not None and lmcache:
            reached = ours / lmcache >= factor if factor >= 1 else ours / lmcache <= factor
        return cls(target, what, unit, ours, lmcache, f"{factor:g}x" if factor >= 1 else f"at most {factor:g}x", reached)

    @classmethod
    def most(cls, target, what, unit, ours, limit, lmcache=None):
        return cls(target, what, unit, ours, lmcache, f"at most {limit:g}", None if ours is None else ours <= limit)


class Leg:
    """Measures new controllers, and keeps the commands for the document."""

    def __init__(self, systems, part):
        self.systems, self._part = systems, part
        self.commands, self.notes = [], []

    def part_of(self, n):
        """Returns n seconds or operations, or fewer if the run is only a trial."""
        return max(1, round(n * self._part))

    def on(self, system, measure):
        """Runs measure on a system that is started only for that."""
        with system:
            result = measure(system)
        self.commands += [command for command in system.commands if command not in self.commands]
        return result

    def on_lmcache(self, measure):
        """Does the same with LMCache's controller, or returns None without it."""
        return self.on(self.systems.lmcache(), measure) if self.systems.package else None

    def go(self, package, pattern, *more):
        """Runs Go benchmarks and returns {name: {unit: value}}."""
        command = ["go", "test", "-count=1", "-timeout", "20m", "-run", "^$", "-bench", pattern, package, *more]
        self.commands.append(" ".join(command))
        print(f"  {self.commands[-1]}", flush=True)
        done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
        print("".join(f"    {line}\n" for line in done.stdout.splitlines()), end="", flush=True)
        figures = go_figures(done.stdout)
        if done.returncode or not figures:
            raise GaveUp(self.commands[-1] + " has failed")
        return figures


def go_figures(output):
    """Parses the result lines; benchmarks also print other lines."""
    figures = {}
    for line in output.splitlines():
        result = re.match(r"(Benchmark[^\s:]+?)(?:-\d+)?\s+\d+\s+(.+)", line)
        if result:
            words = result[2].split()
            figures[result[1]] = {unit: float(value) for value, unit in zip(words[::2], words[1::2])}
    return figures


def of(figures, name, unit, scale=1):
    """Returns a result, or None if it was not printed."""
    value = figures.get(name, {}).get(unit)
    return None if value is None else value / scale


def lookup(leg):
    """P1: the rate of lookups, and their latency at a rate that both controllers can keep up with."""
    sizes = {2048: 20, 8192: 20, 32768: 25}

    def measure(system):
        rates = [figures["per_second"] for figures in
                 system.load("lookup", tokens=",".join(map(str, sizes)), duration=f"{leg.part_of(5)}s")]
        p99 = system.load("lookup", tokens=2048, rate=1000, duration=f"{leg.part_of(10)}s")[0]["p99_ms"]
        by_wrk = [wrk.rate(system, tokens, leg.part_of(5)) for tokens in sizes] if wrk.installed() else []
        return rates, p99, by_wrk

    theirs = leg.on_lmcache(measure) or ([None] * 3, None, [None] * 3)
    ours = leg.on(leg.systems.one(), measure)
    rows = [Row.times("P1", f"lookups that hit, {tokens} tokens", "/s", *rates, factor)
            for (tokens, factor), *rates in zip(sizes.items(), ours[0], theirs[0])]
    rows += [Row.times("P1", f"the same by wrk -t1 -c4, {tokens} tokens", "/s", *rates, factor)
             for (tokens, factor), *rates in zip(sizes.items(), ours[2], theirs[2])]
    return rows + [Row.times("P1", "lookups of 2048 tokens at 1000/s: p99", "ms", ours[1], theirs[1], 0.1)]


def index(leg):
    """P2: one probe of the index."""
    figures = leg.go("./registry/index", "^BenchmarkHolders$/^(hit-beside|miss)$", "-benchmem")
    allocated = of(figures, "BenchmarkHolders/hit-beside", "allocs/op")
    rows = [Row.most("P2", "index probe at 10 M keys, one core", "us",
                     of(figures, "BenchmarkHolders/hit-beside", "ns/op", 1000), 0.1),
            Row.most("P2", "the same, of a key that nobody holds", "us", of(figures, "BenchmarkHolders/miss", "ns/op", 1000), 0.1),
            Row.most("P2", "allocations of a probe", "", allocated, 0)]
    one, both = (of(leg.go("./registry/index", "^BenchmarkHolders$/^hit-all-cores$", "-cpu", cores),
                    "BenchmarkHolders/hit-all-cores", "ns/op") for cores in "12")
    gain = one / both if one and both else None
    return rows + [Row("P2", "index probes on two cores, to one", "x", gain, None, "1.8x", gain and gain >= 1.8)]


def events(leg):
    """P3: admits and evicts applied during a minute, with lookups at the same time."""

    def measure(system):
        seconds = leg.part_of(60)
        beside = system.start_load("lookup", tokens=2048, rate=1000, duration=f"{seconds}s")
        rate = system.load("events", workers=100, evicts=25, duration=f"{seconds}s")["per_second"]
        try:
            beside.figures()
        except GaveUp:  # LMCache's controller answers no lookups while events are queued
            leg.notes.append(f"{system.name}: the lookups beside the events were not all answered.")
        return rate

    theirs = leg.on_lmcache(measure)
    return [Row.times("P3", f"events taken in for a minute, 1000 lookups/s beside them, {name}", "/s", leg.on(system, measure), theirs, factor)
            for name, system, factor in (("one replica", leg.systems.one(), 2), ("three replicas", leg.systems.three(), 1),
                                         ("three replicas, --log-store wal", leg.systems.three("--log-store", "wal"), 1.5))]


def memory(leg):
    """P4 and one half of P7: ten million keys, and a restart with them."""

    def bytes_each(system, holders=1):
        before = system.memory()
        taken = system.fill(operations=leg.part_of(10 * MILLION), workers=99, holders=holders)
        time.sleep(5)  # gives the garbage collector time to return unused memory
        return (system.memory() - before) / taken["keys"]

    def with_restart(system):
        each = bytes_each(system)
        replica = system.controllers[0]
        replica.kill()
        began = time.monotonic()
        replica.start()
        return each, time.monotonic() - began

    theirs, (ours, restart) = leg.on_lmcache(bytes_each), leg.on(leg.systems.one(), with_restart)
    shared = leg.on(leg.systems.one(), lambda system: bytes_each(system, holders=3))
    return [Row.most("P4", "memory of a (chunk, holder) at 10 M, one holder a chunk", "B", ours, 32, theirs),
            Row.most("P4", "the same, three holders a chunk", "B", shared, 32),
            Row.most("P7", "kill -9 with 10 M keys, until /readyz again", "s", restart, 3)]


def visibility(leg):
    """P5."""
    figures = leg.go("./tests/e2e", "^BenchmarkVisibility$", "-benchtime", "1x")
    return [Row.most("P5", f"admit at a follower until visible on all three, at 200 000 admits/s: p{p}", "ms",
                     of(figures, "BenchmarkVisibility", f"p{p}-ms"), limit) for p, limit in ((50, 5), (99, 25))]


def failover(leg):
    """P6."""
    figures = leg.go("./tests/e2e", "^BenchmarkFailover_(Kill|Freeze)$", "-benchtime", "1x")
    return [Row.most("P6", "kill -9 of the leader, until a mutation is taken again: p50", "s",
                     of(figures, "BenchmarkFailover_Kill", "p50-ms", 1000), 1.2),
            Row.most("P6", "SIGSTOP of the leader, until a write succeeds: p50", "s",
                     of(figures, "BenchmarkFailover_Freeze", "p50-ms", 1000), 1.2)]


def apply(leg):
    """The other half of P7, and P8: what delays Apply."""
    figures = leg.go("./fsm", "^BenchmarkFSM_SnapshotPause$/^10M_keys$", "-benchtime", "1x")
    figures |= leg.go("./fsm", "^BenchmarkFSM_Deregister$", "-benchtime", "5x")
    pauses = [of(figures, "BenchmarkFSM_SnapshotPause/10M_keys", unit) for unit in ("ms-take-max", "ms-entry-during-max")]
    longest = None if None in pauses else max(pauses)  # Apply is blocked while a snapshot is taken
    return [Row.most("P7", "snapshot of 10 M keys: longest pause of Apply", "ms", longest, 5),
            Row.most("P8", "a worker with 1 M keys of 10 M goes: time in Apply", "ms",
                     of(figures, "BenchmarkFSM_Deregister", "ms-entry-deregister"), 1),
            Row("P8", "until its memory can be used again, under load", "log entries",
                of(figures, "BenchmarkFSM_Deregister", "entries-until-swept"), want="stated")]


def fleet(leg):
    """P9: lookups in fleets of all sizes."""

    def measure(sizes):
        def grow(system):
            rates, registered = {}, 0
            for instances in sizes:
                more = instances - registered
                system.fill(workers=more, operations=more * 100)
                registered = instances
                rates[instances] = [system.load("lookup", tokens=2048, duration=f"{leg.part_of(3)}s", **miss)[0]["per_second"]
                                    for miss in ({}, {"miss": True})]
            return rates
        return grow

    ours = leg.on(leg.systems.one(), measure((10, 100, 1000, 10_000)))
    theirs = leg.on_lmcache(measure((10, 100, 1000))) or {}
    leg.notes = ["Hits are of the instance that registered last. LMCache's controller looks through all in the order of their registration."]
    rows = []
    for i, kind in enumerate(("hits", "misses")):
        for instances, rates in ours.items():
            flat = rates[i] / ours[10][i]
            rows.append(Row("P9", f"lookups of 2048 tokens, {kind}, {instances} instances", "/s", rates[i],
                            theirs.get(instances, (None, None))[i], "within 20 % of 10 instances", flat >= 0.8))
    return rows


def day(leg):
    """P10: a day's operations at full speed, with full caches: each admit evicts another chunk."""
    def measure(system):
        samples, began = [], time.monotonic()
        running = system.start_load("events", operations=leg.part_of(100 * MILLION), duration="0s", workers=100, capacity=50_000)
        while running.running():
            time.sleep(leg.part_of(10))
            samples.append([round(time.monotonic() - began), *system.sizes()])
            print("    after {} s: {:.0f} MB of memory, {:.0f} MB of log, {:.0f} MB of snapshots".format(*samples[-1]), flush=True)
        return running.figures(), samples

    taken, samples = leg.on(leg.systems.three(), measure)
    leg.notes = ["| seconds | memory, MB | log, MB | snapshots, MB |", "|---|---|---|---|"]
    leg.notes += ["| " + " | ".join(f"{v:.0f}" for v in sample) + " |" for sample in samples]
    half = samples[len(samples) // 2:]
    growth = half[-1][1] / half[0][1]
    return [Row("P10", "100 M operations through three replicas", "/s", taken["per_second"], want="stated"),
            Row("P10", "memory of all three at the end, to half way", "x", growth, want="flat", reached=growth < 1.1),
            Row("P10", "log and snapshots of all three, at most", "MB", max(log + snapshots for _, _, log, snapshots in samples), want="bounded")]


LEGS = {"lookup": lookup, "events": events, "memory": memory, "fleet": fleet, "visibility": visibility,
        "failover": failover, "index": index, "apply": apply}
ALONE = {"day": day}  # only run when named, because they take long
