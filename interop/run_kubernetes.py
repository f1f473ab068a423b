#!/usr/bin/env python3
"""Tests the manifests against a real API server, and then the Kubernetes guide on real kubelets.

Each part runs in private namespaces. No packet leaves the machine, and all processes end with the test.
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
import programs
import release
from kube import steps_fleet, steps_manifests
from kube.fixture_fleet import CLUSTER_SCRIPT, FleetFixture
from kube.fixture_manifests import ManifestsFixture
from processes import CannotHave

PARTS = {"manifests": steps_manifests.STEPS, "fleet": steps_fleet.STEPS}
CONDA_PACKAGES = "coredns etcd kubernetes-helm kubernetes-client=1.34 kubernetes-node=1.34 kubernetes-server=1.34"
# Maps a program to its Debian package.
DEBIAN_PACKAGES = {
    "buildah": "buildah", "conntrack": "conntrack", "containerd": "containerd", "debootstrap": "debootstrap", "iptables": "iptables",
    "pgrep": "procps", "runc": "runc", "/usr/lib/cni/ptp": "containernetworking-plugins",
}
CGROUP_CONTROLLERS = {"blkio", "cpu", "cpuacct", "cpuset", "devices", "freezer", "memory", "pids"}
CACHE = os.path.join(interop.ROOT, ".interop")
VENV = os.path.realpath(os.environ.get("KVCTRL_INTEROP_VENV") or os.path.join(CACHE, "venv"))
TOOLS = os.path.abspath(os.environ.get("KVCTRL_INTEROP_KUBERNETES_TOOLS") or os.path.join(CACHE, "kubernetes-tools"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", choices=PARTS, help="run only the checks without pods, or only those with pods")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a successful run")
    parser.add_argument("--inside", help=argparse.SUPPRESS)  # the run's directory, once the script is in its namespaces
    arguments = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    if arguments.inside:
        return run_steps(arguments.only, arguments.inside)

    os.umask(0o022)  # The pods run as other users.
    os.environ["PATH"] = f"{TOOLS}/bin:{os.environ['PATH']}:/usr/sbin:/sbin"
    run_dir = tempfile.mkdtemp(prefix="kvctrl-kubernetes-")
    code = 0
    try:
        programs.install(TOOLS, CONDA_PACKAGES, "kubelet")
        if arguments.only != "fleet":
            code = test_manifests(run_dir)
        if arguments.only != "manifests":
            code = test_fleet(run_dir) or code
    except CannotHave as why:
        print(f"NOT TESTED, KUBERNETES: {why}")
        code = code or (0 if os.environ.get("INTEROP_OPTIONAL") == "1" else 3)
    if code or arguments.keep:
        print(f"logs are in {run_dir}")
    else:
        shutil.rmtree(run_dir, ignore_errors=True)
    return code


def test_manifests(run_dir: str) -> int:
    user = [] if os.getuid() == 0 else ["--map-root-user"]
    unshare = ["unshare", *user, "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    trial = subprocess.run([*unshare, "true"], capture_output=True, text=True)
    if trial.returncode:
        raise CannotHave(f"cannot create namespaces: {trial.stderr.strip()}")
    return subprocess.call([*unshare, sys.executable, __file__, "--only=manifests", f"--inside={run_dir}"])


def test_fleet(run_dir: str) -> int:
    with open("/proc/self/cgroup") as file:
        hierarchies = {line.split(":")[1] for line in file}
    if os.getuid() != 0 or not hierarchies >= CGROUP_CONTROLLERS:
        raise CannotHave("real kubelets need root, and cgroup v1 with one hierarchy for each controller; PART=manifests does not")
    kvctrld = os.path.realpath(os.environ.get("KVCTRLD") or os.path.join(interop.ROOT, "bin", "kvctrld"))
    if not os.access(kvctrld, os.X_OK):
        sys.exit(f"interop: no kvctrld at {kvctrld}: run make build, or set KVCTRLD")
    missing = [package for program, package in DEBIAN_PACKAGES.items() if not shutil.which(program)]
    if missing and subprocess.call([os.path.join(interop.ROOT, "scripts", "apt-install.sh"), "the kubelets", *missing]):
        raise CannotHave(f"cannot install {', '.join(missing)}")
    release.prepare(release.BASE, VENV).add_p2p()
    os.mkdir(os.path.join(run_dir, "bin"))
    shutil.copy(kvctrld, os.path.join(run_dir, "bin", "kvctrld"))

    os.environ.update(STATE=run_dir, TOOLS=TOOLS, IMAGES=os.path.realpath(os.path.join(CACHE, "kubernetes-images")))
    subprocess.check_call([CLUSTER_SCRIPT, "images", kvctrld, "pause", "lmcache", "kvctrld"])
    try:
        subprocess.check_call([CLUSTER_SCRIPT, "up"])
        return subprocess.call([CLUSTER_SCRIPT, "run", "env", f"KVCTRL_INTEROP_VENV={VENV}",
                                sys.executable, __file__, "--only=fleet", f"--inside={run_dir}"])
    finally:
        subprocess.call([CLUSTER_SCRIPT, "down"])


def run_steps(part: str, run_dir: str) -> int:
    fixture = FleetFixture(interop.ROOT, VENV, run_dir) if part == "fleet" else ManifestsFixture(interop.ROOT, run_dir)
    answers, error = interop.run(part, PARTS[part], fixture)
    failures = interop.compare(PARTS[part], {part: answers}, "Kubernetes") + ([error] if error else [])
    print("\n".join(f"FAILED {failure}" for failure in failures) or "all steps passed")
    return 1 if failures else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interop: interrupted")
