#!/usr/bin/env python3
"""Runs the manual's setups with real vLLM engines.

  kernels     LMCache's connector with the plugin's repair, and the copy kernels of both modes, in every layout, and the checksum
              of the weights, without an engine
  copies      that repair and the plugin's self-test in real engines
  in-process  docs/in-process.md: the model's outputs across the five operations
  busy        the same page: commands on unmodified engines that are serving requests, with unsafe-commands
  plugin      the same with kvctrl-lmcache, and failed loads, aborts, preemptions, full syncs, pins that end and stray commands
  ranks       the plugin on engines with two ranks
  sharing     the plugin with adapters, tenants, embeddings, images, new weights and unlike engines: what may hit, and what must not
  setups      the plugin with other models, data-parallel ranks and odd request fields
  starts      the plugin after mistakes in lmcache.yaml, and while kvctrl or a remote store is down
  peers       reads from peers: LMCache's own example, firewalls, failures, unlike engines and several ranks. --steps runs only some of it
  nodes       the plugin on an engine that spans two machines
  disks       the plugin on engines that share a disk, and its clear of the files of earlier runs
  mp-restarts the plugin while MP servers restart, or drop an idle engine
  mp-sharing  the plugin with MP servers: adapters, new weights, restarts, a sliding window, a slow store, split blocks and odd request fields
  mp-hybrid   a hybrid model, on MP servers with and without --separate-object-groups
  mp-variants lookups, pins, deletes, prefetches and a purge by the served name, after an engine's settings have changed
  models      the table of supported models: an engine of each family, with the table's settings
  verify      kvctrld verify on healthy and damaged engines in both modes, and after the mistakes that users make
  round-robin the hit rate and the time to first token behind round robin, with and without reads from peers
  deployment  the page's own commands on clean Debian machines, which needs root. For its last step, set PRODUCTION_STACK
              to a Git checkout of production-stack
  apis        the router with completions, chats, responses and messages, which also needs PRODUCTION_STACK
  tenants     the router with adapters, tenants and two models, which needs PRODUCTION_STACK too
  mp          docs/mp/vllm.md: the model's outputs across evictions, P2P reads, moves, drains and aborts
  routing     the same page: the predictions of POST /query, and the time to first token through vllm-router
  hashing     what 10 GB of files add to a start. It needs an idle machine, and runs only if you name it

The parts up to mp-variants run with every pair of vLLM and LMCache that supports them, and the others with the recommended one. The
first run installs their official wheels in .interop/. To use your own, set VLLM to its vllm program. All engines run in isolated
network namespaces, because vLLM and LMCache bind some ports on all addresses.

Exit codes: 0 if all checks pass, 1 if a check fails, and 3 if a prerequisite is missing.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from typing import Any

import namespace
import release
from acceptance.pages import PageError
from acceptance.shell import CommandFailed
from engine import INSIDE
from processes import CannotHave, GaveUp
from real_vllm import hashing, install, kernels, model, peers, peers_example, routing
from real_vllm.apis import APIsTest
from real_vllm.busy import BusyTest
from real_vllm.copies import CopiesTest
from real_vllm.deployment import DeploymentTest
from real_vllm.disks import DisksTest
from real_vllm.fences import FenceTest
from real_vllm.in_process import InProcessTest
from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher
from real_vllm.manual import ROOT, RecipeError
from real_vllm.models import ModelsTest
from real_vllm.mp import MPTest
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_restarts import MPRestartsTest
from real_vllm.mp_sharing import MPSharingTest
from real_vllm.mp_variants import MPVariantsTest
from real_vllm.nodes import NodesTest
from real_vllm.outputs import CheckFailed
from real_vllm.round_robin import RoundRobinTest
from real_vllm.setups import SetupsTest
from real_vllm.sharing import SharingTest
from real_vllm.starts import StartsTest
from real_vllm.tenants import TenantsTest
from real_vllm.verify import VerifyTest

PARTS_FOR_ALL_PAIRS = ("kernels", "copies", "in-process", "busy", "plugin", "ranks", "sharing", "setups", "starts",
                       "peers", "nodes", "disks", "mp-restarts", "mp-sharing", "mp-hybrid", "mp-variants")
PARTS_WITH_PLUGIN = ("kernels", "copies", "plugin", "ranks", "sharing", "setups", "starts", "models", "verify",
                     "round-robin", "deployment", "tenants", "mp", "peers", "nodes", "disks", "routing", "mp-restarts",
                     "mp-sharing", "mp-hybrid", "hashing", "mp-variants")
PARTS = (*PARTS_FOR_ALL_PAIRS, "models", "verify", "round-robin", "deployment", "apis", "tenants", "mp", "routing")
PARTS_WITH_ROUTER = ("apis", "tenants")
JOB_VARIABLE = "KVCTRL_INTEROP_VLLM_JOB"  # passes a part and its installation into the network namespace
EXIT_NOT_TESTED = 3
FAILURES = (CheckFailed, CommandFailed, GaveUp, PageError, RecipeError, OSError)


def main() -> int:
    pairs = list(Recipe().pairs())
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=(*PARTS, "hashing"), nargs="+", default=PARTS, help="run these parts")
    parser.add_argument("--steps", choices=peers.STEPS, nargs="+", default=peers.STEPS, metavar="STEP",
                        help="run these steps of peers: %(choices)s")
    parser.add_argument("--pair", choices=pairs, help="run only the pair with this version of vLLM")
    parser.add_argument("--seed", type=int, default=1, help="seed of the prompts and their order (default 1)")
    parser.add_argument("--output", metavar="FILE",
                        help="measure routing with the full model, and write the results to this file as JSON")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a successful run")
    args = parser.parse_args()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    if JOB_VARIABLE in os.environ:
        return run_job(args, *json.loads(os.environ[JOB_VARIABLE]))

    vllm = os.environ.get("VLLM")
    if vllm and args.pair:
        parser.error("choose either VLLM or a pair")
    plan = plan_parts(args, pairs, has_own_vllm=bool(vllm))
    if not any(plan.values()):
        parser.error(f"these parts run only with the pair {pairs[0]}")
    run = Run(args)
    try:
        for pair, parts in plan.items():
            if parts:
                run.test(install.prepare(vllm, pair, run.directory), parts)
    except CannotHave as error:
        print(f"interop-vllm: not tested: {error}", file=sys.stderr)
        run.is_incomplete = True
    return run.finish()


def plan_parts(args: argparse.Namespace, pairs: list[str], has_own_vllm: bool) -> dict[str, list[str]]:
    """Returns the parts to run with each selected pair. The first of the pairs is the recommended one."""
    recommended = pairs[0]
    if has_own_vllm:
        selected = [recommended]
    elif args.pair:
        selected = [args.pair]
    else:
        selected = pairs
    plan = {}
    for pair in selected:
        plan[pair] = [part for part in args.only if pair == recommended or part in PARTS_FOR_ALL_PAIRS]
    return plan


class Run:
    """Runs parts one after another, and collects their results."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.directory = tempfile.mkdtemp(prefix="kvctrl-vllm-")
        self.is_incomplete = False
        self._args = args
        self._results: list[tuple[str, str]] = []  # the verdict and the title of each part

    def test(self, installation: install.Installation, parts: list[str]) -> None:
        pair = "vLLM {vllm} and LMCache {lmcache}".format(**installation.versions)
        print(f"\nTesting {pair} with {model.NAME}. Logs are in {self.directory}.", flush=True)
        for part in parts:
            title = f"{part} with {pair}"
            start = time.monotonic()
            if reason := obstacle(part, installation):
                self._results.append(("not run", f"{title}: {reason}"))
                continue
            if reason := missing_prerequisite(part):
                self._skip(f"{title}: {reason}")
                continue
            print(f"\n{title}", flush=True)
            try:
                self._test_part(part, installation)
                self._results.append(("passed", f"{title}, in {time.monotonic() - start:.0f} s"))
            except FAILURES as error:
                print(f"  FAILED: {error}", flush=True)
                self._results.append(("FAILED", title))

    def finish(self) -> int:
        """Prints the results, and returns the exit code."""
        print()
        for verdict, title in self._results:
            print(f"{verdict:<8} {title}")
        has_failed = any(verdict == "FAILED" for verdict, _ in self._results)
        if has_failed or self._args.keep:
            print(f"Logs are in {self.directory}.")
        else:
            shutil.rmtree(self.directory)
        if has_failed:
            return 1
        return EXIT_NOT_TESTED if self.is_incomplete else 0

    def _skip(self, title: str) -> None:
        """Records a part that lacks a prerequisite. With REQUIRE_TOOLS=1, as in CI, that is a failure."""
        self._results.append(("FAILED" if os.environ.get("REQUIRE_TOOLS") == "1" else "not run", title))

    def _test_part(self, part: str, installation: install.Installation) -> None:
        directory = os.path.join(self.directory, f"{part}-{installation.versions['vllm']}")
        os.mkdir(directory)
        if uses_plugin(part, installation):
            install.install_plugin(installation)
        if part == "peers":
            install.unpack_released_plugins(installation)
            python = os.path.join(installation.bin_dir, "python3")
            kernels.download(python, installation.versions["lmcache"], peers_example.DIRECTORY)
        if part == "deployment":
            self._test_deployment(installation, directory)
        else:
            self._test_in_namespace(part, installation, directory)

    def _test_deployment(self, installation: install.Installation, directory: str) -> None:
        router = None
        if checkout := os.environ.get("PRODUCTION_STACK"):
            router = install.prepare_router(checkout)
        else:
            self._skip("the deployment's router and failover: set PRODUCTION_STACK to a checkout of production-stack")
        DeploymentTest(installation, router, directory, self._args.seed).run()

    def _test_in_namespace(self, part: str, installation: install.Installation, directory: str) -> None:
        """Runs this script again in a new network namespace, where it calls run_job."""
        router = None
        if part in PARTS_WITH_ROUTER:
            router = dataclasses.asdict(install.prepare_router(os.environ["PRODUCTION_STACK"]))
        job_arguments = [part, dataclasses.asdict(installation), directory, router]
        env = os.environ | {JOB_VARIABLE: json.dumps(job_arguments)}
        command = [*namespace.command(), sys.executable, *sys.argv]
        with subprocess.Popen(command, env=env, start_new_session=True) as job:
            try:
                if job.wait():
                    raise CheckFailed(f"see the logs in {directory}")
            finally:
                job.terminate()  # After an interruption, this lets it stop its engines.


def uses_plugin(part: str, installation: install.Installation) -> bool:
    """Reports whether a part installs the engine plugin.

    On a GPU, every part does. Only on a CPU can the test plugins repair the copies of an unmodified engine.
    """
    return part in PARTS_WITH_PLUGIN or installation.gpu


def obstacle(part: str, installation: install.Installation) -> str | None:
    """Returns the reason why a part does not apply to an installation, if there is one."""
    if part in ("kernels", "copies") and installation.user_supplied:
        return "it needs the official wheels on a CPU"
    if part.startswith("mp-") and release.numbers(installation.versions["vllm"]) >= (0, 34):
        return "this vLLM is not supported with MP servers"
    if part in ("mp", "mp-variants", "routing"):
        return None
    if release.numbers(installation.versions["lmcache"]) >= (0, 5, 8):
        return "this LMCache has no in-process mode"
    if not uses_plugin(part, installation) and release.numbers(installation.versions["vllm"]) >= (0, 34):
        return "this vLLM needs the engine plugin"
    if part != "in-process" and installation.gpu:
        return "it needs the test plugins for CPUs"
    return None


def missing_prerequisite(part: str) -> str | None:
    """Returns what this machine lacks for a part, if anything."""
    if part in PARTS_WITH_ROUTER and not os.environ.get("PRODUCTION_STACK"):
        return "set PRODUCTION_STACK to a checkout of production-stack"
    if part == "deployment" and subprocess.run([os.path.join(ROOT, "scripts", "need-machines.sh")]).returncode:
        return "Debian machines cannot be started"
    return None


def run_job(args: argparse.Namespace, part: str, installation: dict[str, Any], directory: str,
            router: dict[str, str] | None) -> int:
    """Runs one part inside its network namespace."""
    namespace.loopback_up()
    installed = install.Installation(**installation)
    launcher = Launcher(installed, directory, with_plugin=uses_plugin(part, installed))
    try:
        if router and part == "tenants":
            TenantsTest(launcher, install.Router(**router), args.seed).run()
        elif router:
            truncated = model.Model(launcher.installation.truncated_model)
            APIsTest(launcher, truncated, install.Router(**router), args.seed).run()
        elif part == "peers":
            peers.PeersTest(launcher, args.seed).run(args.steps)
        else:
            run_part(part, launcher, args.seed, args.output)
    except FAILURES as error:
        print(f"  {error}", flush=True)
        return 1
    finally:
        launcher.stop()
    return 0


def check_kernels(launcher: Launcher, seed: int) -> None:
    install.check_import_of_kernels(launcher.installation)
    modules = ["test_checksum", "test_copies"]
    if not obstacle("mp-sharing", launcher.installation):
        modules.append("test_mp_copies")
    command = [os.path.join(launcher.installation.bin_dir, "python3"), "-m", "unittest", *modules]
    python_path = INSIDE + os.pathsep + launcher.env["PYTHONPATH"]
    env = launcher.env | {"SEED": str(seed), "LMCACHE_LOG_LEVEL": "ERROR", "PYTHONPATH": python_path}
    if subprocess.run(command, env=env, cwd=launcher.run_dir).returncode:
        raise CheckFailed("LMCache's connector or kernels copy wrongly, or the checksum misses a change")


def run_part(part: str, launcher: Launcher, seed: int, output: str | None) -> None:
    installation = launcher.installation
    truncated = model.Model(installation.truncated_model)
    if part == "kernels":
        check_kernels(launcher, seed)
    elif part == "copies":
        CopiesTest(launcher, seed).run()
    elif part == "in-process":
        InProcessTest(InProcessFixture(launcher, truncated), seed).run()
    elif part == "busy":
        BusyTest(InProcessFixture(launcher, truncated, settings=["unsafe-commands=true"]), seed).run_unmodified()
    elif part == "plugin":
        fixture = InProcessFixture(launcher, truncated)
        BusyTest(fixture, seed).run_with_plugin()
        FenceTest(launcher, fixture, truncated, seed + 1).run()
    elif part == "ranks":
        two_ranks = model.Model(installation.two_rank_model, ranks=2)
        BusyTest(InProcessFixture(launcher, two_ranks, recompute=True), seed).run_with_two_ranks()
    elif part == "sharing":
        SharingTest(launcher, seed).run()
    elif part == "setups":
        SetupsTest(launcher, seed).run()
    elif part == "starts":
        StartsTest(launcher, seed).run()
    elif part == "nodes":
        NodesTest(launcher, seed).run()
    elif part == "disks":
        DisksTest(launcher, seed).run()
    elif part == "hashing":
        hashing.run(launcher)
    elif part == "mp-restarts":
        MPRestartsTest(launcher, seed).run()
    elif part == "models":
        ModelsTest(launcher, seed).run()
    elif part == "mp-hybrid":
        ModelsTest(launcher, seed).run_hybrid()
    elif part == "mp-sharing":
        MPSharingTest(launcher, seed).run()
    elif part == "verify":
        VerifyTest(launcher, seed).run()
    elif part == "round-robin":
        RoundRobinTest(launcher, seed).run()
    elif part == "mp-variants":
        MPVariantsTest(launcher, truncated, seed).run()
    elif part == "mp":
        MPTest(MPFixture(launcher, truncated), seed).run()
    else:
        full = model.Model(installation.full_model, model.LAYERS, "bfloat16")
        results, failures = routing.run(MPFixture(launcher, full if output else truncated), seed)
        if output:
            versions = ", ".join(f"{package} {version}" for package, version in installation.versions.items())
            with open(output, "w") as file:
                json.dump({"model": model.NAME, "versions": versions, **results}, file, indent=1)
        if failures:
            raise CheckFailed("\n".join(failures))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interop-vllm: interrupted")
