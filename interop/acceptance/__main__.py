"""make acceptance, which interop/README.md describes."""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable

import release
from acceptance import debug, judge, nodes, recovery, tutorial, week
from acceptance.fleet import Fleet
from acceptance.machines import Machines
from acceptance.pages import ROOT, PageError
from acceptance.shell import CommandFailed
from processes import CannotHave, GaveUp, end_all

EXIT_NOT_TESTED = 3  # a prerequisite is missing


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="acceptance", description="Runs the manual's commands on clean Debian machines.")
    parser.add_argument("--only", choices=["tutorial", "week", "recovery"], help="run one part, instead of the first two")
    parser.add_argument("--soak", type=int, metavar="MINUTES", help="instead, run a full fleet without restarts, and check its memory")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a run without failures too")
    parser.add_argument("--debug", action="store_true", help="pause after a failed step, and ask where to continue")
    return parser.parse_args()


def run_fleet(machines: Machines, logs: str, run_steps: Callable[[Fleet], list[str]]) -> list[str]:
    venv = os.environ.get("KVCTRL_INTEROP_VENV") or os.path.join(ROOT, ".interop", "venv")
    lmcache = release.prepare(os.environ.get("LMCACHE") or release.BASE, os.path.realpath(venv))
    lmcache.add_p2p()
    nodes.compile_modules(lmcache)
    machines.reset()
    fleet = Fleet(machines, lmcache, logs)
    try:
        failures = run_steps(fleet)
    finally:
        fleet.close()
    traffic = fleet.traffic
    hit_rate = traffic.found_tokens / max(traffic.asked_tokens, 1)
    print(f"\n{traffic.requests} requests found {hit_rate:.0%} of their tokens. "
          f"The slowest lookup that was not reported took {traffic.slowest_lookup:.1f} s.")
    return failures


def run(args: argparse.Namespace, machines: Machines, logs: str) -> list[str]:
    machines.prepare()
    if args.soak:
        return run_fleet(machines, logs, lambda fleet: judge.run(fleet, week.soak(args.soak)))
    failures = []
    if args.only in (None, "tutorial"):
        machines.reset()
        failures += tutorial.follow(machines)
    if args.only != "tutorial":
        part = recovery if args.only == "recovery" else week
        if args.debug:
            failures += run_fleet(machines, logs, lambda fleet: debug.run(fleet, part))
        else:
            failures += run_fleet(machines, logs, lambda fleet: judge.run(fleet, part.STEPS))
    return failures


def main() -> int:
    args = arguments()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    code = subprocess.run([os.path.join(ROOT, "scripts", "need-machines.sh")]).returncode
    if code == EXIT_NOT_TESTED and os.environ.get("WALKTHROUGH_OPTIONAL") == "1":
        return 0
    if code != 0:
        return code
    machines = Machines()
    logs = tempfile.mkdtemp(prefix="kvctrl-acceptance-")
    try:
        failures = run(args, machines, logs)
    except (CannotHave, CommandFailed, GaveUp, PageError) as why:
        failures = [str(why)]
    finally:
        machines.close()
        end_all()
    for failure in failures:
        print(f"FAILED {failure}")
    if failures or args.keep:
        print(f"logs are in {logs}")
    else:
        shutil.rmtree(logs)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
