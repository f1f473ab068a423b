#!/usr/bin/env python3
"""Runs real routers, three replicas and MP servers that only report. All of it is in a network namespace of its
own, with nothing but loopback, because Dynamo's indexer listens on all interfaces.
"""

import os
import shutil
import signal
import sys
import tempfile

import front
import interop
import namespace
import release
from processes import CannotHave, Ports, end_all
from routing import routers, steps_routers
from routing.fixture_routers import RoutersFixture

NAME = "routers"
APART = "KVCTRL_INTEROP_APART"  # the routers' Python, once the script runs in the namespace


def main() -> None:
    binary = os.path.abspath(os.environ.get("KVCTRLD") or os.path.join(interop.ROOT, "bin", "kvctrld"))
    if not os.access(binary, os.X_OK):
        sys.exit(f"interop: no kvctrld at {binary}: build it first, or name it in KVCTRLD")
    venv = os.path.abspath(os.environ.get("KVCTRL_INTEROP_VENV") or os.path.join(interop.ROOT, ".interop", "venv"))
    optional = os.environ.get("INTEROP_OPTIONAL") == "1"
    try:
        haproxy = front.prepare()
        if APART not in os.environ:
            if not optional:
                release.prepare(release.BASE, venv)  # while the package index is still reachable
            routers_venv = os.environ.get("KVCTRL_ROUTERS_VENV") or os.path.join(interop.ROOT, ".interop", "routers")
            namespace.enter({APART: routers.prepare(os.path.abspath(routers_venv))})
    except CannotHave as why:
        print(f"NOT TESTED, ROUTERS: {why}")
        sys.exit(0 if optional else 3)
    namespace.loopback_up()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    run_dir = tempfile.mkdtemp(prefix="kvctrl-routers-")
    steps, lmcache = steps_routers.STEPS, None
    if release.installed(venv):
        lmcache = release.prepare(release.BASE, venv)
    else:
        print(f"not tested: LMCache's own MP server, because make interop has not installed it in {venv}")
        steps[:] = [step for step in steps if not step.id.startswith("real")]
    fixture = RoutersFixture(binary, haproxy, os.environ[APART], lmcache, Ports(), run_dir)
    interop.STEPS[NAME] = steps
    answers, fault, _ = interop.run(NAME, fixture)
    faults = interop.compare({NAME: answers}, "routers: " + ", ".join(routers.PACKAGES)) + ([fault] if fault else [])
    for fault in faults:
        print(f"FAILED {fault}")
    if faults or "--keep" in sys.argv:
        print(f"logs are in {run_dir}")
    else:
        shutil.rmtree(run_dir)
        print("every answer as expected")
    sys.exit(1 if faults else 0)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interop: interrupted")
    finally:
        end_all()
