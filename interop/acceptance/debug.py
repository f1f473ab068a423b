"""Runs steps with a pause after each failed step, because starting over takes many minutes."""

from __future__ import annotations

import importlib
import shlex
import traceback
from types import ModuleType

from acceptance import commands, judge
from acceptance.fleet import Fleet


def run(fleet: Fleet, part: ModuleType) -> list[str]:
    """Runs the STEPS of a module. Returns all failures, including those of steps that passed when they were repeated."""
    failures: list[str] = []
    index = 0
    while index < len(part.STEPS):
        step = part.STEPS[index]
        try:
            found = judge.run(fleet, [step])
        except Exception as why:
            traceback.print_exc()
            found = [f"{step.name}: {why}"]
        failures += found
        index = _ask_for_step(fleet, part) if found else index + 1
    return failures


def _ask_for_step(fleet: Fleet, part: ModuleType) -> int:
    """Returns the index of the step at which to continue, with the steps and the manual as they are on disk by then."""
    for machine in fleet.machines.all():
        print(f"{machine.address}: {shlex.join(machine.command('bash'))}")
    while name := input("Paused. Name of the next step, or nothing to stop: ").strip():
        try:
            importlib.reload(commands)
            return [step.name for step in importlib.reload(part).STEPS].index(name)
        except Exception:
            traceback.print_exc()
    return len(part.STEPS)
