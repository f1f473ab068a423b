#!/usr/bin/env python3
"""Tests the Helm chart, the kustomize manifests and the operator recipe against a real Kubernetes control plane.

The test runs in private network, mount and PID namespaces. No packet leaves the machine, and all processes end with the test.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile

import interop
import kube_api
import kube_sandbox
import release
import steps_kubernetes
import steps_manifests
from processes import CannotHave, end_all
from script import Script
from stand_kubernetes import KubernetesStand

NAME = "kubernetes"
ISOLATED = "KVCTRL_INTEROP_ISOLATED"  # set once the script runs in its namespaces


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=["manifests", "fleet"], help="run only the checks without pods, or only those with pods")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a successful run")
    arguments = parser.parse_args()
    kvctrld = os.path.realpath(os.environ.get("KVCTRLD") or os.path.join(interop.ROOT, "bin", "kvctrld"))
    if not os.access(kvctrld, os.X_OK):
        sys.exit(f"interop: no kvctrld at {kvctrld}: run make build, or set KVCTRLD")
    venv = os.path.abspath(os.environ.get("KVCTRL_INTEROP_VENV") or os.path.join(interop.ROOT, ".interop", "venv"))
    try:
        if ISOLATED not in os.environ:
            tools = os.path.abspath(os.environ.get("KVCTRL_INTEROP_KUBERNETES_TOOLS") or os.path.join(interop.ROOT, ".interop", "kubernetes-tools"))
            os.environ["PATH"] = kube_api.find_programs(tools) + ":/usr/sbin:/sbin"
            unshare = isolation_command()
            if arguments.only != "manifests" and not install_lmcache(venv):
                sys.argv.append("--only=manifests")
            os.execvpe(unshare[0], [*unshare, sys.executable, *sys.argv], {**os.environ, ISOLATED: "1"})
    except CannotHave as why:
        print(f"NOT TESTED, KUBERNETES: {why}")
        sys.exit(0 if os.environ.get("INTEROP_OPTIONAL") == "1" else 3)
    sys.exit(run(kvctrld, venv, arguments.only, arguments.keep))


def install_lmcache(venv: str) -> bool:
    """Installs LMCache while the package index is still reachable. Returns False if it is unavailable and optional."""
    try:
        release.prepare(release.BASE, venv).add_p2p()
    except CannotHave as why:
        if os.environ.get("INTEROP_OPTIONAL") != "1":
            raise
        print(f"NOT TESTED, KUBERNETES WITH RUNNING PODS: {why}", flush=True)
        return False
    return True


def isolation_command() -> list[str]:
    """Returns the command that runs a program in new namespaces."""
    if missing := kube_sandbox.missing_programs():
        raise CannotHave(f"{', '.join(missing)} not found: install coreutils, iproute2, mount, openssl and util-linux")
    user = [] if os.getuid() == 0 else ["--map-root-user"]
    command = ["unshare", *user, "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    trial = "ip link add name pods type bridge && ip link add name pod type veth && mount -t sysfs sysfs /sys"
    done = subprocess.run([*command, "sh", "-c", trial], capture_output=True, text=True)
    if done.returncode:
        raise CannotHave(f"cannot create the pods' namespaces: {done.stderr.strip()}")
    return command


def run(kvctrld: str, venv: str, only: str | None, keep: bool) -> int:
    """Runs the steps and returns the exit code."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    os.umask(0o022)  # the replicas run as another user
    # LMCache names its shared memory after process IDs, which are the same in each run's PID namespace.
    subprocess.run(["mount", "-t", "tmpfs", "tmpfs", "/dev/shm"], check=True)
    steps = Script(steps_manifests.START)
    lmcache = None
    if only != "fleet":
        steps += steps_manifests.STEPS
    if only != "manifests":
        steps += steps_kubernetes.STEPS
        lmcache = release.prepare(release.BASE, venv)
        lmcache.add_p2p()
    run_dir = tempfile.mkdtemp(prefix="kvctrl-kubernetes-")
    interop.STEPS[NAME] = steps
    answers, error, _ = interop.run(NAME, KubernetesStand(interop.ROOT, kvctrld, lmcache, run_dir))
    failures = interop.compare({NAME: answers}, "Kubernetes") + ([error] if error else [])
    for failure in failures:
        print(f"FAILED {failure}")
    if not failures:
        print("all steps passed")
    if failures or keep:
        print(f"logs are in {run_dir}")
    else:
        shutil.rmtree(run_dir, ignore_errors=True)
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("interop: interrupted")
    finally:
        end_all()
