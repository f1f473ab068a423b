#!/usr/bin/env python3
"""Runs real LMCache engines and MP servers with kvctrld. Two parts run LMCache's own control planes, and compare the answers."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections.abc import Sequence
from typing import Any

import release
import report
from differences import REASONS
from parts import PARTS, DoesNotApply, Need, Part, Setup
from processes import CannotHave, GaveUp, Ports, Process, end_all
from script import Step

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
NOT_REACHED = "not reached"
EXIT_NOT_TESTED = 3
LMCACHES = {part.name for part in PARTS if part.reference_for}


def main() -> int:
    args = arguments()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    parts = select(args)
    binary = os.path.abspath(os.environ.get("KVCTRLD") or os.path.join(ROOT, "bin", "kvctrld"))
    if not args.install and not all(part.reference_for for part in parts) and not os.access(binary, os.X_OK):
        sys.exit(f"interop: no kvctrld at {binary}: build it first, or name it in KVCTRLD")
    venv = os.path.abspath(os.environ.get("KVCTRL_INTEROP_VENV") or os.path.join(ROOT, ".interop", "venv"))
    not_tested = 0 if os.environ.get("INTEROP_OPTIONAL") == "1" else EXIT_NOT_TESTED
    try:
        lmcache = release.prepare(os.environ.get("LMCACHE") or release.BASE, venv)
    except CannotHave as why:
        print(f"interop: {why}")
        return not_tested
    provided, missing = provide(parts, lmcache)
    if args.install:
        return not_tested if missing else 0
    if not (parts := [part for part in parts if all(need in provided for need in part.needs)]):
        return not_tested

    run_dir = tempfile.mkdtemp(prefix="kvctrl-interop-")
    ports, answers, faults = Ports(), {}, []
    for part in parts:
        os.mkdir(home := os.path.join(run_dir, part.name))
        fixture = part.fixture(Setup(binary, lmcache, ports, home, provided, is_alone=bool(args.only)))
        answers[part.name], fault = run(part.name, steps_of(part, provided), fixture)
        if fault and not part.reference_for:
            faults.append(fault)
        elif fault and not answers[part.name]:
            missing.append(f"NOT TESTED, THE COMPARISON WITH LMCACHE: {fault}")
        elif fault:
            print(f"not judged, as it is LMCache's own controller: {fault}")
    for part in parts:
        if part.reference_for not in answers:  # Otherwise, it is shown beside that part.
            table = {other.name: answers[other.name] for other in parts if part.name in (other.name, other.reference_for)}
            faults += compare(steps_of(part, provided), table, f"engines: lmcache {lmcache.version}")
    for fault in faults:
        print(f"FAILED {fault}")
    if not faults:
        print("done" if LMCACHES.issuperset(answers) else "every answer as expected" if LMCACHES.isdisjoint(answers)
              else "every answer as expected, every difference explained")
    if faults or args.keep:
        print(f"logs are in {run_dir}")
    else:
        shutil.rmtree(run_dir)
    for line in missing:
        print(line)
    return 1 if faults else not_tested if missing else 0


def arguments() -> argparse.Namespace:
    listing = "\n".join(f"  {part.name:<21}{part.summary}" for part in PARTS)
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"parts:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=[part.name for part in PARTS], nargs="+", metavar="PART", help="run these parts")
    parser.add_argument("--tier", choices=["gate", "nightly", "release"], default="nightly",
                        help="run the parts of this tier. The default, nightly, includes those of the gate")
    parser.add_argument("--install", action="store_true", help="only install what the parts need")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a run without faults too")
    return parser.parse_args()


def select(args: argparse.Namespace) -> list[Part]:
    if args.only:
        return [part for part in PARTS if part.name in args.only]
    tiers = ("gate", "nightly") if args.tier == "nightly" else (args.tier,)  # The comparisons need the gate's parts.
    return [part for part in PARTS if part.tier in tiers]


def provide(parts: list[Part], lmcache: release.Release) -> tuple[dict[Need, Any], list[str]]:
    """Installs what the parts need, and returns that, and a line for each thing that this machine lacks."""
    provided: dict[Need, Any] = {}
    tried, missing = set(), []
    for part in parts:
        for need in *part.needs, *part.wants:
            if need not in tried:
                tried.add(need)
                try:
                    provided[need] = need.provide(lmcache)
                except DoesNotApply as why:
                    print(f"not tested: {need.title}, because {why}", flush=True)
                except CannotHave as why:
                    missing.append(f"NOT TESTED, {need.title.upper()}: {why}")
                    print(missing[-1], flush=True)
            if need in part.needs and need not in provided:
                break
    return provided, missing


def steps_of(part: Part, provided: dict[Need, Any]) -> Sequence[Step]:
    if part.conditional_steps is None or part.conditional_steps[1] in provided:
        return part.steps
    return [step for step in part.steps if not step.id.startswith(part.conditional_steps[0])]


def run(name, steps, stand):
    """Returns the answers by step and, if the script could not finish, the reason."""
    answers, begun = {}, time.monotonic()
    try:
        for step in steps:
            stand.remarks = []
            try:
                answers[step.id] = step.answer(stand)
            except GaveUp as why:
                if name not in LMCACHES:
                    raise
                answers[step.id] = str(why)  # LMCache's controller is only recorded, not judged
            remarks = "".join(f" ({remark})" for remark in stand.remarks)
            print(f"{name} {time.monotonic() - begun:5.1f} s  {step.title}: {report.text(answers[step.id])}{remarks}",
                  flush=True)
    except Exception as why:
        fault = f"{name} at step {step.id}: {why}"
        print(fault)
        traceback.print_exc()
        for process in Process.started:
            print(f"--- end of {process.log_path}\n" + "\n".join(process.log().splitlines()[-15:]))
        return answers, fault
    finally:
        end_all()
        stand.close()
    return answers, None


def compare(steps, answers, title):
    """Prints the table and returns what is wrong: answers of kvctrld, and differences without a reason."""
    faults = []
    print(f"\n{title}\n")
    report.row("step", *answers, *(["same, or why not"] if len(answers) == 2 else []))
    for step in steps:
        given = [by_step.get(step.id, NOT_REACHED) for by_step in answers.values()]
        cells = [report.text(answer) for answer in given]
        for name, by_step in answers.items():
            if name not in LMCACHES and step.id in by_step and not step.satisfied_by(by_step[step.id]):
                faults.append(f"{name} at step {step.id}: want {report.expected(step)}, got {cells[0]}")
        if len(given) == 2:
            if NOT_REACHED in given:
                cells.append("")
            elif given[0] == given[1]:
                cells.append("same")
            else:
                cells.append(REASONS.get(step.id, "UNEXPLAINED"))
                if step.id not in REASONS:
                    faults.append(f"unexplained difference at step {step.id}: {cells[0]} and {cells[1]}")
        report.row(step.title, *cells)
    return faults


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interop: interrupted")
    finally:
        end_all()
