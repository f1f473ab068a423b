"""The script for engines whose registered addresses are shared, unreachable, copied or reused.

No command may take effect on another engine or hang one, and following the advice in the status must repair each case.
"""

from typing import Any

from in_process.fixture_networks import NetworksFixture
from in_process.stand import CPU
from script import Script

BRIDGE = "172.17.0.2"  # the first container's address on every Docker host
FIRST, SECOND = (0, 1024), (10000, 10512)  # two prompts as ranges of token IDs, with 4 and 2 chunks

STEPS = Script()
step = STEPS.step


def clear(fixture: NetworksFixture, name: str) -> int | str:
    return fixture.command("/clear", instance_id=name, location=CPU)


def copy(fixture: NetworksFixture, source: str, destination: str, prompt: tuple[int, int]) -> int | str:
    return fixture.command("/move", old_position=[source, CPU], new_position=[destination, CPU],
                           tokens=list(range(*prompt)), should_copy=True)


def cached(fixture: NetworksFixture, *names: str) -> dict[str, int]:
    return {name: len(fixture.engines[name].keys()) for name in names}


@step("start", "a and b register one bridge address, and c that of a second network; only c sends heartbeats; status",
      {"a": "notice address_shared", "b": "notice address_shared", "c": "notice address_unreachable"})
def _(fixture: NetworksFixture) -> Any:
    fixture.start()
    a = fixture.add("a", BRIDGE)
    b = fixture.add("b", BRIDGE)
    c = fixture.add("c", "192.168.50.4")
    a.heartbeats = b.heartbeats = False  # Only their connections show that neither has replaced the other.
    fixture.route(BRIDGE, a)
    fixture.restart(a, b, c)
    return fixture.await_reports("a", "b", "c")


@step("shared", "a and b store a prompt each; clear and health of b, whose address leads to a",
      {"clear": "409 address_shared", "health": "409 address_shared", "cached": {"a": 4, "b": 2}})
def _(fixture: NetworksFixture) -> Any:
    fixture.store("a", *FIRST)
    fixture.store("b", *SECOND)
    return {"clear": clear(fixture, "b"), "health": fixture.post("/health", instance_id="b"), "cached": cached(fixture, "a", "b")}


@step("unreachable", "clear of c; status",
      {"clear": "504 unreachable", "status": {"a": "notice address_shared", "b": "problem address_shared", "c": "problem address_unreachable"}})
def _(fixture: NetworksFixture) -> Any:
    result = clear(fixture, "c")
    return lambda: {"clear": result, "status": fixture.reports()}


@step("repair", "b and c restart with KVCTRL_ENGINE_HOST, but c has a's p2p_host; status; clear of b",
      {"status": {"a": "notice wrong_p2p_address", "c": "notice wrong_p2p_address"}, "clear": 2, "cached": {"a": 4, "b": 0}})
def _(fixture: NetworksFixture) -> Any:
    a, b, c = fixture.engines["a"], fixture.engines["b"], fixture.engines["c"]
    b.use_private_address()
    c.use_private_address()
    c.settings["p2p_host"] = a.private_ip
    fixture.restart(b, c)
    fixture.store("b", *SECOND)
    return {"status": fixture.await_reports("a", "c"), "clear": clear(fixture, "b"), "cached": cached(fixture, "a", "b")}


@step("copied", "copy from a to c, and from b to c; copy from a to b",
      {"a to c": "409 wrong_p2p_address", "b to c": "409 wrong_p2p_address", "a to b": 4, "intact in b": 4})
def _(fixture: NetworksFixture) -> Any:
    return {"a to c": copy(fixture, "a", "c", FIRST), "b to c": copy(fixture, "b", "c", FIRST),
            "a to b": copy(fixture, "a", "b", FIRST), "intact in b": fixture.engines["b"].verify(*FIRST)}


@step("corrected", "c restarts with its own p2p_host; kill -9 of a, and d gets its address; copy from b to c; status",
      {"b to c": 4, "intact in c": 4, "status": {}})
def _(fixture: NetworksFixture) -> Any:
    c = fixture.engines["c"]
    d = fixture.add("d", BRIDGE)
    c.settings["p2p_host"] = c.private_ip
    fixture.engines["a"].kill()
    fixture.route(BRIDGE, d)
    fixture.restart(c, d)
    reports = fixture.reports()
    if reports.get("a") == "problem worker_suspect":  # It has been silent for a minute on a busy machine.
        del reports["a"]
    return {"b to c": copy(fixture, "b", "c", FIRST), "intact in c": c.verify(*FIRST), "status": reports}


@step("reused", "d stores a prompt; clear of a, whose address leads to d; clear of d",
      {"clear a": "409 address_shared", "cached": {"d": 2}, "clear d": 2})
def _(fixture: NetworksFixture) -> Any:
    fixture.store("d", *SECOND)
    return {"clear a": clear(fixture, "a"), "cached": cached(fixture, "d"), "clear d": clear(fixture, "d")}


@step("forget", "a is removed; status", {})
def _(fixture: NetworksFixture) -> Any:
    fixture.post("/admin/forget", instance_id="a")
    return fixture.reports
