#!/usr/bin/env python3
"""Tests real routers against three replicas and MP servers, most of which are fakes that only report cache events.

The script installs the routers, and then restarts itself in a network namespace that has only a loopback interface,
because Dynamo's indexer listens on all interfaces.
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
# Set only inside the namespace, to the path of the routers' Python.
PYTHON_VARIABLE = "KVCTRL_INTEROP_APART"
EXIT_NOT_TESTED = 3


def path_from(variable: str, *default: str) -> str:
    """Returns the absolute path in an environment variable. The default is relative to the repository."""
    return os.path.abspath(os.environ.get(variable) or os.path.join(interop.ROOT, *default))


def main() -> None:
    binary = path_from("KVCTRLD", "bin", "kvctrld")
    if not os.access(binary, os.X_OK):
        sys.exit(f"interop: no kvctrld at {binary}: build it first, or name it in KVCTRLD")
    venv = path_from("KVCTRL_INTEROP_VENV", ".interop", "venv")
    optional = os.environ.get("INTEROP_OPTIONAL") == "1"
    try:
        haproxy = front.prepare()
        if PYTHON_VARIABLE not in os.environ:
            if not optional:
                release.prepare(release.BASE, venv)  # while the package index is still reachable
            routers_python = routers.prepare(path_from("KVCTRL_ROUTERS_VENV", ".interop", "routers"))
            namespace.enter({PYTHON_VARIABLE: routers_python})  # does not return
    except CannotHave as why:
        print(f"NOT TESTED, ROUTERS: {why}")
        sys.exit(0 if optional else EXIT_NOT_TESTED)
    namespace.loopback_up()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    run_dir = tempfile.mkdtemp(prefix="kvctrl-routers-")
    steps = steps_routers.STEPS
    lmcache = None
    if release.installed(venv):
        lmcache = release.prepare(release.BASE, venv)
    else:
        print(f"not tested: LMCache's own MP server, because make interop has not installed it in {venv}")
        steps[:] = [step for step in steps if not step.id.startswith("real")]
    fixture = RoutersFixture(binary, haproxy, os.environ[PYTHON_VARIABLE], lmcache, Ports(), run_dir)
    answers, error = interop.run(NAME, steps, fixture)
    failures = interop.compare(steps, {NAME: answers}, "routers: " + ", ".join(routers.PACKAGES))
    if error:
        failures.append(error)
    for failure in failures:
        print(f"FAILED {failure}")
    if failures or "--keep" in sys.argv:
        print(f"logs are in {run_dir}")
    else:
        shutil.rmtree(run_dir)
        print("every answer as expected")
    sys.exit(1 if failures else 0)


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interop: interrupted")
    finally:
        end_all()
