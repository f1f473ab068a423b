"""The benchmarks of the coordinator plane: cache events, lookups, memory, restarts and failovers. C1 to C7 are the IDs of their targets."""

import functools
import os
import time

from coordinators import Coordinators
from legs import MILLION, Row, of
from processes import wait_until

# The flags of kvctrld bench mp-events for each kind of event.
EVENTS = {"8 ranks": {"ranks": 8}, "1 rank": {"ranks": 1}, "8 ranks with token ids": {"ranks": 8, "token_ids": 256}}

# The flags for each pace of the large POSTs that compete with heartbeats.
PACES = {"10/s": {"rate": 10}, "one after the other": {}}

# The targets for events, in entries per second.
MIN_EVENT_RATES = {"8 ranks": MILLION, "1 rank": 600_000, "8 ranks with token ids": 300_000}
MIN_REPLICATED_EVENT_RATES = {"8 ranks": 500_000, "1 rank": 250_000}

# The targets for /directory/lookup, with the load tool's short and long prompt. /directory/match must reach twice the rate.
LOOKUP_TARGETS = ({"min_rate": 5000, "max_p50_ms": 0.5}, {"min_rate": 900, "max_p50_ms": 4})


def mp(leg):
    """Compares one replica that has ten million placements with LMCache's coordinator, which has only those that the loads store."""
    coordinators = Coordinators(leg.systems)

    def measure_lmcache(system):
        figures = _measure(leg, system, placements=0)
        _restart_lmcache(system, leg)
        return figures

    theirs = leg.on(coordinators.lmcache(), measure_lmcache) if leg.systems.package else {}
    ours = leg.on(coordinators.replicas(1), lambda system: _measure(leg, system, placements=leg.part_of(10 * MILLION)))

    rows = [_rate_row("C1", f"POST /events, entries of {name}", ours[name], theirs.get(name), min_rate, factor=50)
            for name, min_rate in MIN_EVENT_RATES.items()]
    rows += _lookup_rows(ours, theirs)
    rows.append(Row.most("C4", "memory of a placement, 8 ranks in L1 and L2", "B", ours["memory"], 8, theirs.get("memory")))
    for pace in PACES:
        what = f"longest heartbeat of 100/s beside POSTs of 20 000 entries, {pace}"
        rows.append(Row.most("C5", what, "ms", ours["heartbeat_ms"][pace], 10, theirs.get("heartbeat_ms", {}).get(pace)))
    return rows


def _measure(leg, system, placements):
    """Fills a coordinator with placements, runs every load, and returns the figures by name.

    placements is 0 for LMCache's coordinator, which is too slow to be filled and has no /directory/match.
    """
    figures = {}
    if placements:
        figures["memory"] = _fill(system, placements, ranks=8)

    figures["lookup"] = system.load("mp-lookup", duration=f"{leg.part_of(4)}s")
    if placements:
        figures["match"] = system.load("mp-lookup", duration=f"{leg.part_of(4)}s", match=True)

    large_posts = {"servers": 1, "entries": 20_000, "heartbeats": 100, "duration": f"{leg.part_of(8)}s"}
    figures["heartbeat_ms"] = {}
    for pace, flags in PACES.items():
        result = system.load("mp-events", **large_posts, **flags)
        figures["heartbeat_ms"][pace] = result["heartbeat_max_ms"]

    memory_before = system.memory()
    for name, flags in EVENTS.items():
        result = system.load("mp-events", duration=f"{leg.part_of(8)}s", **flags)
        figures[name] = result["per_second"]
        if "memory" not in figures:  # Without a fill, the first of these loads shows the memory per placement.
            figures["memory"] = (system.memory() - memory_before) / result["placements"]
    return figures


def _lookup_rows(ours, theirs):
    rows = []
    for route, rate_multiple in (("lookup", 1), ("match", 2)):
        for i, target in enumerate(LOOKUP_TARGETS):
            our = ours[route][i]
            their = theirs[route][i] if theirs.get(route) else {}
            what = f"/directory/{route} by {our['tokens']} tokens, 8 ranks"
            rows.append(_rate_row("C3", what, our["per_second"], their.get("per_second"), target["min_rate"] * rate_multiple))
            if route == "lookup":
                rows.append(Row.most("C3", f"{what}: p50", "ms", our["p50_ms"], target["max_p50_ms"], their.get("p50_ms")))
    return rows


def _rate_row(target, what, ours, theirs, min_rate, factor=0):
    """Returns a row whose target is min_rate and, if factor is given, that many times LMCache's rate."""
    reached = ours >= min_rate and (not theirs or ours >= factor * theirs)
    want = f"{min_rate:,}".replace(",", " ")
    if factor:
        want += f" and {factor}x"
    return Row(target, what, "/s", ours, theirs, want, reached)


def _restart_lmcache(system, leg):
    """Kills LMCache's coordinator after it has written a checkpoint, and notes how long the next start takes."""
    coordinator = system.controllers[0]
    load_ended = time.time()

    def has_new_checkpoint():
        path = coordinator.checkpoint
        return os.path.exists(path) and os.path.getmtime(path) > load_ended + 5

    wait_until("LMCache's coordinator has written a checkpoint", has_new_checkpoint, 120)
    _, stats = coordinator.endpoint.request("GET", "/directory/stats")
    held = stats["num_placements"]
    took = _restart(coordinator)
    leg.notes.append(f"LMCache's coordinator, killed with {held} placements, answers after {took:.1f} s, from its checkpoint.")


def _restart(coordinator):
    """Kills and starts a coordinator, and returns the seconds until it is ready."""
    coordinator.kill()
    began = time.monotonic()
    coordinator.launch()
    wait_until(f"{coordinator.name} is ready", coordinator.ready, 600, coordinator.process)
    return time.monotonic() - began


def _fill(system, placements, **flags):
    """Stores placements, and returns the memory per placement. The first tenth is not counted, because it includes fixed costs."""
    def memory_after_storing(count):
        system.load("mp-events", placements=count, duration="0s", **flags)
        time.sleep(4)  # gives the garbage collector time to return unused memory
        return system.memory()

    first_tenth = placements // 10
    rest = placements - first_tenth
    before = memory_after_storing(first_tenth)
    after = memory_after_storing(rest)
    return (after - before) / rest


def mp_restart(leg):
    """Measures the time to restart after kill -9, and the memory per placement with one rank."""
    def measure(system, placements):
        memory = _fill(system, placements, ranks=1)
        return {"memory": memory, "restart_seconds": _restart(system.controllers[0])}

    coordinators = Coordinators(leg.systems)
    few = leg.on(coordinators.replicas(1), functools.partial(measure, placements=leg.part_of(MILLION)))
    many = leg.on(coordinators.replicas(1), functools.partial(measure, placements=leg.part_of(10 * MILLION)))
    return [Row.most("C4", "the same, 1 rank", "B", many["memory"], 42),
            Row.most("C6", "kill -9 with 1 M placements, until it answers", "s", few["restart_seconds"], 1),
            Row.most("C6", "the same with 10 M", "s", many["restart_seconds"], 3)]


def mp_three(leg):
    """Measures the rate of events through three replicas."""
    def measure(system):
        rates = {}
        for name in MIN_REPLICATED_EVENT_RATES:
            result = system.load("mp-events", duration=f"{leg.part_of(8)}s", **EVENTS[name])
            rates[name] = result["per_second"]
        return rates

    rates = leg.on(Coordinators(leg.systems).replicas(3), measure)
    return [_rate_row("C2", f"the same through three replicas, {name}", rates[name], None, min_rate)
            for name, min_rate in MIN_REPLICATED_EVENT_RATES.items()]


def mp_kills(leg):
    """Counts the stores that are lost while leaders are killed."""
    figures = leg.go("./tests/e2e", "^BenchmarkCoordinator_Kills$", "-benchtime", "1x")
    lost = {unit: of(figures, "BenchmarkCoordinator_Kills", unit) for unit in ("lost", "lost-through-relay")}
    return [Row.most("C7", "ten leaders killed: stores lost, but for those in flight at the killed one", "", lost["lost"], 0),
            Row.most("C7", "the same through kvctrld relay, all counted", "", lost["lost-through-relay"], 0)]


LEGS = {"mp": mp, "mp-restart": mp_restart, "mp-three": mp_three, "mp-kills": mp_kills}
