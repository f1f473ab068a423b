"""Engines with the plugin start before the replicas, or lose their replica during the registration, and need no restart."""

import time
from typing import Any

from engine import CHUNK
from in_process.fixture_starts import StartsFixture
from in_process.stand import CPU
from script import Script

HEAD_START_SECONDS = 60  # twice LMCache's timeout
STOP_SECONDS = 12  # The plugin waits 3 s for a replica, and LMCache abandons a shutdown after 15 s.
EXIT_SECONDS = 120  # Unloading PyTorch can take long on a busy machine.
MOVED = {"tokens": 2 * CHUNK, "chunks": [0, 2]}  # The chunks are those on the source and on the destination.

STEPS = Script()
step = STEPS.step


def found(instance: str) -> dict[str, Any]:
    """Returns the expected result of index_of for an engine that has stored two prompts of two chunks."""
    return {"lookups": 2 * [{instance: [CPU, 2 * CHUNK]}], "plugin": True}


@step("no-replica", "two engines start without a replica, and one stores a prompt", 2)
def _(f: StartsFixture) -> Any:
    f.start_engines(f.early, f.stopped)
    return f.store_prompt(f.early)


@step("stop", "the other gets SIGTERM while it waits", {"exit code": 0, "promptly": True})
def _(f: StartsFixture) -> Any:
    began = time.time()
    code = f.stopped.process.terminate(EXIT_SECONDS)
    (stopped,) = f.stopped.said("LMCache engine stopped")
    f.remarks.append(f"stopped after {stopped - began:.1f} s, exited after {time.time() - began:.1f} s")
    return {"exit code": code, "promptly": stopped - began < STOP_SECONDS}


@step("late-replicas", "the first stores another prompt, and the replicas start a minute after it", found("early"))
def _(f: StartsFixture) -> Any:
    f.let_wait(f.early, HEAD_START_SECONDS)
    f.store_prompt(f.early)
    f.controller.start()
    f.early.wait_registered()
    return f.index_of(f.early)


@step("killed-replica", "a third engine stores prompts while its replica, which holds its registration, is killed", found("interrupted"))
def _(f: StartsFixture) -> Any:
    holder, *others = f.controller.replicas
    f.kill(*others)  # Without a quorum, the registration cannot complete before the kill.
    f.start_engines(f.interrupted)
    f.store_prompt(f.interrupted)
    f.wait_holding_registration(holder)
    f.kill(holder)
    f.store_prompt(f.interrupted)
    for replica in others:
        replica.launch()
    for replica in others:
        replica.wait_ready()
    f.interrupted.wait_registered()
    return f.index_of(f.interrupted)


@step("move-early", "the first engine moves a prompt that it stored while it waited", MOVED)
def _(f: StartsFixture) -> Any:
    return f.move_first_prompt(f.early, f.interrupted)


@step("move-interrupted", "so does the third", MOVED)
def _(f: StartsFixture) -> Any:
    return f.move_first_prompt(f.interrupted, f.early)


@step("no-loss", "gaps in the engines' events", 0)
def _(f: StartsFixture) -> Any:
    return f.controller.metric("kvctrl_registry_sequence_gaps_total")
