"""The script for a fleet in which an engine has died. The other engines must keep working.

LMCache has no timeout for its first connection to a peer. An engine that is directed to a dead peer therefore hangs until that
peer restarts, and handles no other command meanwhile. To provoke this, no engine contacts inst2 before it is killed.
"""

from typing import Any

from in_process.stand import CPU, Stand
from script import Script, error

# The prompts, as ranges of token IDs. inst0 stores HELD and LATER, and inst2 stores LOST before it dies and AGAIN after its restart.
HELD, LOST, LATER, AGAIN = (0, 1024), (10000, 10512), (20000, 20512), (30000, 30512)
IN_TIME = 10  # seconds; an engine that waits for a peer that is gone does not answer at all

STEPS = Script()
step = STEPS.step


def fetch(fixture: Stand, start: int, end: int) -> Any:
    """inst1 itself asks the controller who has these tokens, and fetches them from there."""
    try:
        return fixture.engines[1].p2p_lookup(start, end, timeout=IN_TIME)
    except TimeoutError:
        return "inst1 is stuck"


@step("start", "three engines start; inst0 stores 1024 tokens, inst2 stores 512; lookups",
      {"inst0's": {"inst0": [CPU, 1024]}, "inst2's": {"inst2": [CPU, 512]}})
def _(fixture: Stand) -> Any:
    fixture.start()
    fixture.wait_settled()
    fixture.store(fixture.engines[0], *HELD)
    fixture.store(fixture.engines[2], *LOST)
    return {"inst0's": fixture.lookup(*HELD), "inst2's": fixture.lookup(*LOST)}


@step("p2p-gone", "kill -9 of inst2; inst1 itself looks up what only inst2 had", {"promised_chunks": 0, "fetched_chunks": 0})
def _(fixture: Stand) -> Any:
    fixture.engines[2].kill()
    return fetch(fixture, *LOST)


@step("p2p-other", "inst1 looks up and fetches what inst0 has", {"promised_chunks": 4, "fetched_chunks": 4})
def _(fixture: Stand) -> Any:
    return fetch(fixture, *HELD)


@step("move", "move with copy, inst0 to inst2", error(504, "inst2", "is unreachable on its P2P port"))
def _(fixture: Stand) -> Any:
    return fixture.move("inst0", "inst2", *HELD, copy=True, timeout=IN_TIME)


@step("health", "health of the two that are left", {"inst0": {"0": 0}, "inst1": {"0": 0}})
def _(fixture: Stand) -> Any:
    return {name: fixture.post("/health", timeout=IN_TIME, instance_id=name) for name in ("inst0", "inst1")}


@step("store", "inst0 stores 512 tokens; lookup", {"inst0": [CPU, 512]})
def _(fixture: Stand) -> Any:
    fixture.store(fixture.engines[0], *LATER)
    return fixture.lookup(*LATER)


@step("forget", "inst2 is removed; lookup of what it had", {"removed": {"instance_id": "inst2", "workers": [0]}, "lookup": {}})
def _(fixture: Stand) -> Any:
    return {"removed": fixture.post("/admin/forget", instance_id="inst2"), "lookup": fixture.lookup(*LOST)}


@step("back", "inst2 is started again, without heartbeats; move with copy, inst0 to inst2; lookup",
      {"moved": 1024, "lookup": {"inst0": [CPU, 1024], "inst2": [CPU, 1024]}})
def _(fixture: Stand) -> Any:
    fixture.engines[2].heartbeats = False
    fixture.engines[2].start()
    fixture.engines[2].wait_registered()
    fixture.wait_settled()
    moved = fixture.move("inst0", "inst2", *HELD, copy=True, timeout=IN_TIME)
    fixture.wait_keys("inst2", 4)
    return {"moved": moved, "lookup": fixture.lookup(*HELD)}


@step("mistake", "inst2 is removed although it runs, and stores 512 tokens; lookup", {"inst2": [CPU, 512]})
def _(fixture: Stand) -> Any:
    fixture.post("/admin/forget", instance_id="inst2")
    fixture.store(fixture.engines[2], *AGAIN)
    return fixture.lookup(*AGAIN)


@step("sync", "full syncs the engines were asked for", {"inst0": [], "inst1": [], "inst2": []})
def _(fixture: Stand) -> Any:
    return fixture.full_syncs()
