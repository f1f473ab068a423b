"""Runs the week with a pause after each failed step, because starting over takes many minutes."""

from __future__ import annotations

import importlib
import shlex
import traceback

from acceptance import judge, week
from acceptance.fleet import Fleet


def run_week(fleet: Fleet) -> list[str]:
    """Returns all failures, including those of steps that passed when they were repeated."""
    failures: list[str] = []
    index = 0
    while index < len(week.STEPS):
        step = week.STEPS[index]
        try:
            found = judge.run(fleet, [step])
        except Exception as why:
            traceback.print_exc()
            found = [f"{step.name}: {why}"]
        failures += found
        index = _ask_for_step(fleet) if found else index + 1
    return failures


def _ask_for_step(fleet: Fleet) -> int:
    """Returns the index of the step at which to continue, in the week as it is on disk by then."""
    for machine in fleet.machines.all():
        print(f"{machine.address}: {shlex.join(machine.command('bash'))}")
    while name := input("Paused. Name of the next step, or nothing to stop: ").strip():
        try:
            return [step.name for step in importlib.reload(week).STEPS].index(name)
        except Exception:
            traceback.print_exc()
    return len(week.STEPS)
