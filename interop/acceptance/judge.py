"""Runs steps on a fleet, and fails those that cause a signal that they should not."""

from __future__ import annotations

import fnmatch
import os
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from acceptance.fleet import Fleet

KNOWN_FAILURES = os.path.join(os.path.dirname(os.path.abspath(__file__)), "known_failures.txt")
SETTLE_SECONDS = 120
PENDING_SECONDS = 360  # One event keeps an alert pending for as long as it is in the window of a rate, five minutes.
# Whether this alert is pending depends on what else runs on the test's machine. It still fails a step if it fires.
LOAD_DEPENDENT = "pending KvctrlCommitSlow"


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
    return sorted(signal for signal in signals if not any(fnmatch.fnmatchcase(signal, pattern) for pattern in patterns))


def run(fleet: Fleet, steps: list[Step]) -> list[str]:
    """Returns the failures that are not known. A step that cannot finish raises an exception."""
    failures = []
    for step in steps:
        print(f"\n== {step.name} (at {time.monotonic() - fleet.began:.0f} s)", flush=True)
        step.run(fleet)
        fleet.inspect()
        lasting = _settle(fleet, step)
        seen = fleet.watch.take()
        found = {f"{step.name}: {signal}": seen[signal] for signal in unexpected(seen, step.causes + step.leaves)}
        found.update({f"{step.name}: lasting {signal}": "" for signal in lasting})
        new = unexpected(found, known_failures())
        for failure, detail in found.items():
            print(f"{'FAILED' if failure in new else 'known failure'} {failure} {detail}", flush=True)
        failures += new
    return failures


def _settle(fleet: Fleet, step: Step) -> list[str]:
    """Waits until the step's problems and alerts are over, and returns those that are not.

    A real week would leave a pending alert enough time to fire, so none may remain either.
    """
    def lasting() -> list[str]:
        pending = [signal.replace("alert ", "pending ") for signal in step.leaves]
        return unexpected(fleet.watch.current(), [*step.leaves, *pending, LOAD_DEPENDENT])
    began = time.monotonic()
    while signals := lasting():
        patience = SETTLE_SECONDS if unexpected(signals, ["pending *"]) else PENDING_SECONDS
        if time.monotonic() - began > patience:
            break
    return signals
