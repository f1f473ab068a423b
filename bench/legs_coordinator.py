"""The measurements of the coordinator plane, C1 to C7."""

import functools
import os
import time

from coordinators import Coordinators
from legs import MILLION, Row, of
from processes import wait_until

EVENTS = {"8 ranks": {"ranks": 8}, "1 rank": {"ranks": 1}, "8 ranks with token ids": {"ranks": 8, "token_ids": 256}}


def mp(leg):
    """C1, C3, C4 and C5, with ten million placements; LMCache's coordinator has what it can take in the same time."""
    coordinators = Coordinators(leg.systems)

    def measure(system, placements):
        took = {}
        if placements:
            took["memory"] = _fill(system, placements, ranks=8)
        for match in ({}, {"match": True})[:2 if placements else 1]:
            took[f"lookup{len(match)}"] = system.load("mp-lookup", duration=f"{leg.part_of(4)}s", **match)
        beside = {"servers": 1, "entries": 20_000, "heartbeats": 100, "duration": f"{leg.part_of(8)}s"}
        took["beats"] = [system.load("mp-events", **beside, **pace)["heartbeat_max_ms"] for pace in ({"rate": 10}, {})]
        before, stored = system.memory(), 0
        for name, flags in EVENTS.items():
            figures = system.load("mp-events", duration=f"{leg.part_of(8)}s", **flags)
            took[name], stored = figures["per_second"], stored + figures["placements"]
            if not placements:
                took.setdefault("memory", (system.memory() - before) / stored)
        return took

    theirs = {}
    if leg.systems.package:
        theirs = leg.on(coordinators.lmcache(), lambda system: measure(system, 0) | {"restart": _restart_lmcache(system, leg)})
    ours = leg.on(coordinators.replicas(1), lambda system: measure(system, leg.part_of(10 * MILLION)))
    rows = []
    for (name, _), least in zip(EVENTS.items(), (MILLION, 600_000, 300_000)):
        rows.append(_least("C1", f"POST /events, entries of {name}", ours[name], theirs.get(name), least, 50))
    for key, path, factor in (("lookup0", "lookup", 1), ("lookup1", "match", 2)):
        for i, (least, most) in enumerate(((5000, 0.5), (900, 4))):
            figures, their = ours[key][i], (theirs.get(key) or [{}, {}])[i]
            what = f"/directory/{path} by {figures['tokens']} tokens, 8 ranks"
            rows.append(_least("C3", what, figures["per_second"], their.get("per_second"), least * factor))
            if factor == 1:
                rows.append(Row.most("C3", f"{what}: p50", "ms", figures["p50_ms"], most, their.get("p50_ms")))
    rows.append(Row.most("C4", "memory of a placement, 8 ranks in L1 and L2", "B", ours["memory"], 8, theirs.get("memory")))
    return rows + [Row.most("C5", f"longest heartbeat of 100/s beside POSTs of 20 000 entries, {pace}", "ms", our, 10, their)
                   for pace, our, their in zip(("10/s", "one after the other"), ours["beats"], theirs.get("beats") or [None, None])]


def _least(target, what, ours, theirs, least, factor=0):
    """A row whose target is a rate and, if factor is given, that many times LMCache's."""
    reached = ours >= least and (not theirs or ours >= factor * theirs)
    return Row(target, what, "/s", ours, theirs, f"{least:,}".replace(",", " ") + (f" and {factor}x" if factor else ""), reached)


def _restart_lmcache(system, leg):
    """Kills LMCache's coordinator after it has written a checkpoint, and notes how long the next start takes."""
    coordinator, stopped = system.controllers[0], time.time()
    wait_until("LMCache's coordinator has written a checkpoint", lambda: os.path.exists(coordinator.checkpoint)
               and os.path.getmtime(coordinator.checkpoint) > stopped + 5, 120)
    held = coordinator.endpoint.request("GET", "/directory/stats")[1]["num_placements"]
    took = _restart(coordinator)
    leg.notes.append(f"LMCache's coordinator, killed with {held} placements, answers after {took:.1f} s, from its checkpoint.")
    return took


def _restart(coordinator):
    coordinator.kill()
    began = time.monotonic()
    coordinator.launch()
    wait_until(f"{coordinator.name} is ready", coordinator.ready, 600, coordinator.process)
    return time.monotonic() - began


def _fill(system, placements, **flags):
    """Stores placements and returns the memory that each takes, without what the first tenth needs once."""
    first, held = placements // 10, []
    for n in (first, placements - first):
        system.load("mp-events", placements=n, duration="0s", **flags)
        time.sleep(4)  # gives the garbage collector time to return unused memory
        held.append(system.memory())
    return (held[1] - held[0]) / (placements - first)


def mp_restart(leg):
    """C6, and C4 with one rank."""

    def measure(system, placements):
        return _fill(system, placements, ranks=1), _restart(system.controllers[0])

    new = Coordinators(leg.systems).replicas
    few, many = (leg.on(new(1), functools.partial(measure, placements=leg.part_of(n * MILLION))) for n in (1, 10))
    return [Row.most("C4", "the same, 1 rank", "B", many[0], 42),
            Row.most("C6", "kill -9 with 1 M placements, until it answers", "s", few[1], 1),
            Row.most("C6", "the same with 10 M", "s", many[1], 3)]


def mp_three(leg):
    """C2."""
    ours = leg.on(Coordinators(leg.systems).replicas(3), lambda system: [
        system.load("mp-events", duration=f"{leg.part_of(8)}s", **EVENTS[name])["per_second"] for name in ("8 ranks", "1 rank")])
    return [_least("C2", f"the same through three replicas, {name}", rate, None, least)
            for name, rate, least in zip(("8 ranks", "1 rank"), ours, (500_000, 250_000))]


def mp_kills(leg):
    """C7."""
    figures = leg.go("./tests/e2e", "^BenchmarkCoordinator_Kills$", "-benchtime", "1x")
    lost = {unit: of(figures, "BenchmarkCoordinator_Kills", unit) for unit in ("lost", "lost-through-relay")}
    return [Row.most("C7", "ten leaders killed: stores lost, but for those in flight at the killed one", "", lost["lost"], 0),
            Row.most("C7", "the same through kvctrld relay, all counted", "", lost["lost-through-relay"], 0)]


LEGS = {"mp": mp, "mp-restart": mp_restart, "mp-three": mp_three, "mp-kills": mp_kills}
