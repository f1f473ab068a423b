"""Runs steps on a fleet. A step fails if it causes an unexpected signal: a problem, alert or error (see watch.py)."""

from __future__ import annotations

import fnmatch
import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from acceptance.fleet import Fleet

KNOWN_FAILURES = os.path.join(os.path.dirname(os.path.abspath(__file__)), "known_failures.txt")
SETTLE_SECONDS = 120
PENDING_SECONDS = 360  # One event keeps an alert pending until it leaves the five-minute window of the alert's rate.
# Whether this alert is pending depends on what else runs on the test's machine. It still fails a step if it fires.
LOAD_DEPENDENT = "pending KvctrlCommitSlow"
# The scripted engines are not vLLM, so they have no plugin.
PERMANENT = "notice plugin_missing"


@dataclass(frozen=True)
class Step:
    name: str
    run: Callable[[Fleet], None]
    causes: tuple[str, ...] = ()  # patterns of the signals that the step may cause
    leaves: tuple[str, ...] = ()  # patterns of those that may outlast it


def known_failures() -> list[str]:
    """Returns patterns of the form "STEP: SIGNAL"."""
    with open(KNOWN_FAILURES, encoding="utf-8") as file:
        return [line.strip() for line in file if line.strip() and not line.startswith("#")]


def unexpected(signals: Iterable[str], patterns: Iterable[str]) -> list[str]:
    """Returns the signals that match none of the shell-style patterns."""
    def is_expected(signal: str) -> bool:
        return any(fnmatch.fnmatchcase(signal, pattern) for pattern in patterns)
    return sorted(signal for signal in signals if not is_expected(signal))


def run(fleet: Fleet, steps: list[Step]) -> list[str]:
    """Returns the failures that are not known. A step that cannot finish raises an exception."""
    failures = []
    for step in steps:
        print(f"\n== {step.name} (at {time.monotonic() - fleet.began:.0f} s)", flush=True)
        step.run(fleet)
        fleet.inspect()
        found = _failures_of(fleet, step)
        new = unexpected(found, known_failures())
        for failure, detail in found.items():
            verdict = "FAILED" if failure in new else "known failure"
            print(f"{verdict} {failure} {detail}", flush=True)
        failures += new
    return failures


def _failures_of(fleet: Fleet, step: Step) -> dict[str, str]:
    """Returns the failures of a step that has just run, with their details."""
    lasting = _settle(fleet, step)
    seen = fleet.watch.take()
    failures = {}
    for signal in unexpected(seen, (*step.causes, *step.leaves, PERMANENT)):
        failures[f"{step.name}: {signal}"] = seen[signal]
    for signal in lasting:
        failures[f"{step.name}: lasting {signal}"] = ""
    return failures


def _settle(fleet: Fleet, step: Step) -> list[str]:
    """Waits until the step's problems and alerts are over, and returns those that are not.

    Pending alerts must end too, because in production they would have time to fire.
    """
    may_stay_pending = [signal.replace("alert ", "pending ") for signal in step.leaves]
    may_remain = [*step.leaves, *may_stay_pending, LOAD_DEPENDENT, PERMANENT]
    began = time.monotonic()
    while True:
        remaining = unexpected(fleet.watch.current(), may_remain)  # blocks until the next poll
        only_pending = all(signal.startswith("pending ") for signal in remaining)
        timeout = PENDING_SECONDS if only_pending else SETTLE_SECONDS
        if not remaining or time.monotonic() - began > timeout:
            return remaining
