#!/usr/bin/env python3
"""Runs the manual's setups with real vLLM engines.

The first run installs the official wheels of each pair of vLLM and LMCache in .interop/. To use your own, set VLLM to its vllm
program. All engines run in isolated network namespaces, because vLLM and LMCache bind some ports on all addresses. The parts with a
router need a Git checkout of production-stack in PRODUCTION_STACK.

Exit codes: 0 if all checks pass, 1 if a check fails, and 3 if a prerequisite is missing.
"""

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
from collections.abc import Sequence
from typing import Any

import namespace
import release
from acceptance.pages import PageError
from acceptance.shell import CommandFailed
from processes import CannotHave, GaveUp
from real_vllm import install, model
from real_vllm.launcher import Launcher
from real_vllm.manual import RecipeError
from real_vllm.outputs import CheckFailed
from real_vllm.pairs import PAIRS, Pair
from real_vllm.parts import PARTS, Check, Job, Part, production_stack

JOB_VARIABLE = "KVCTRL_INTEROP_VLLM_JOB"  # passes a part and its installation into the network namespace
EXIT_NOT_TESTED = 3
FAILURES = (CheckFailed, CommandFailed, GaveUp, PageError, RecipeError, OSError)


def parse_arguments() -> argparse.Namespace:
    listing = "\n".join(f"  {part.name:<12}{part.summary}" for part in PARTS)
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"parts:\n{listing}", formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=[part.name for part in PARTS], nargs="+", metavar="PART", help="run these parts")
    parser.add_argument("--steps", choices=list(dict.fromkeys(step for part in PARTS for step in part.steps)), nargs="+", metavar="STEP",
                        help="run only these steps of the parts that have steps: %(choices)s")
    parser.add_argument("--pair", choices=[pair.name for pair in PAIRS], help="run only this pair")
    parser.add_argument("--seed", type=int, default=1, help="seed of the prompts and their order (default 1)")
    parser.add_argument("--output", metavar="FILE",
                        help="measure routing with the full model, and write the results to this file as JSON")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a successful run")
    args = parser.parse_args()
    if os.environ.get("VLLM") and args.pair:
        parser.error("choose either VLLM or a pair")
    return args


def main() -> int:
    args = parse_arguments()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    if JOB_VARIABLE in os.environ:
        return run_in_namespace(args, *json.loads(os.environ[JOB_VARIABLE]))

    vllm, run = os.environ.get("VLLM"), Run(args)
    for pair in PAIRS[:1] if vllm else PAIRS:
        if parts := select_parts(args, pair):
            try:
                run.test(pair, install.prepare(vllm, pair, run.directory), parts)
            except CannotHave as error:
                print(f"interop-vllm: not tested: {error}", file=sys.stderr)
                run.omit(pair, is_allowed=pair.is_optional and isinstance(error, release.NotInstallable))
    return run.finish()


def part_named(name: str) -> Part:
    return next(part for part in PARTS if part.name == name)


def select_parts(args: argparse.Namespace, pair: Pair) -> list[Part]:
    if args.pair not in (None, pair.name):
        return []
    parts = [part_named(name) for name in args.only] if args.only else [part for part in PARTS if not part.on_request]
    return [part for part in parts if part.for_all_pairs or pair == PAIRS[0] or (args.only and args.pair)]


def select_steps(args: argparse.Namespace, part: Part, installation: install.Installation) -> dict[str, str | None]:
    """Returns the requested steps, each with the reason why it cannot run, if there is one."""
    steps = [step for step in args.steps or () if step in part.steps] or part.steps
    return {step: part.step_obstacle(installation, step) for step in steps}


def first_obstacle(checks: Sequence[Check], installation: install.Installation) -> str | None:
    return next(filter(None, (check(installation) for check in checks)), None)


class Run:
    """Runs parts one after another, and collects their results."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.directory = tempfile.mkdtemp(prefix="kvctrl-vllm-")
        self._is_incomplete = False
        self._args = args
        self._results: list[tuple[str, str]] = []  # the verdict and the title of each part

    def test(self, pair: Pair, installation: install.Installation, parts: list[Part]) -> None:
        versions = "vLLM {vllm} and LMCache {lmcache}".format(**installation.versions)
        print(f"\nTesting {versions} with {model.NAME}. Logs are in {self.directory}.", flush=True)
        for part in parts:
            title = f"{part.name} with {versions}"
            start = time.monotonic()
            if reason := first_obstacle(part.applies_with, installation):
                self._results.append(("not run", f"{title}: {reason}"))
                continue
            if reason := first_obstacle(part.prerequisites, installation):
                self._skip(f"{title}: {reason}")
                continue
            steps = select_steps(self._args, part, installation)
            self._results += [("not run", f"the step {step} of {title}: {reason}") for step, reason in steps.items() if reason]
            if steps and all(steps.values()):
                continue
            print(f"\n{title}", flush=True)
            try:
                self._test_part(part, pair, installation)
                self._results.append(("passed", f"{title}, in {time.monotonic() - start:.0f} s"))
            except FAILURES as error:
                print(f"  FAILED: {error}", flush=True)
                self._results.append(("FAILED", title))

    def omit(self, pair: Pair, is_allowed: bool) -> None:
        self._results.append(("not run", f"the pair {pair.name}, which could not be set up"))
        self._is_incomplete |= not is_allowed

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
        return EXIT_NOT_TESTED if self._is_incomplete else 0

    def _skip(self, title: str) -> None:
        """Records a part that lacks a prerequisite. With REQUIRE_TOOLS=1, as in CI, that is a failure."""
        self._results.append(("FAILED" if os.environ.get("REQUIRE_TOOLS") == "1" else "not run", title))

    def _test_part(self, part: Part, pair: Pair, installation: install.Installation) -> None:
        directory = os.path.join(self.directory, f"{part.name}-{pair.name}")
        os.mkdir(directory)
        if part.uses_plugin(installation):
            install.install_plugin(installation)
        if part.prepare:
            part.prepare(installation)
        router = None
        if part.with_router:
            if reason := production_stack(installation):
                self._skip(f"the router in {part.name}: {reason}")
            else:
                router = install.prepare_router(os.environ["PRODUCTION_STACK"])
        if part.in_namespace:
            self._test_in_namespace(part, installation, directory, router)
        else:
            run_job(self._args, part, installation, directory, router)

    def _test_in_namespace(self, part: Part, installation: install.Installation, directory: str, router: install.Router | None) -> None:
        """Runs this script again in a new network namespace, where it calls run_in_namespace."""
        job_arguments = [part.name, dataclasses.asdict(installation), directory, router and dataclasses.asdict(router)]
        env = os.environ | {JOB_VARIABLE: json.dumps(job_arguments)}
        command = [*namespace.command(), sys.executable, *sys.argv]
        with subprocess.Popen(command, env=env, start_new_session=True) as job:
            try:
                if job.wait():
                    raise CheckFailed(f"see the logs in {directory}")
            finally:
                job.terminate()  # After an interruption, this lets it stop its engines.


def run_in_namespace(args: argparse.Namespace, part: str, installation: dict[str, Any], directory: str, router: dict[str, str] | None) -> int:
    namespace.loopback_up()
    try:
        run_job(args, part_named(part), install.Installation(**installation), directory, install.Router(**router) if router else None)
    except FAILURES as error:
        print(f"  {error}", flush=True)
        return 1
    return 0


def run_job(args: argparse.Namespace, part: Part, installation: install.Installation, directory: str, router: install.Router | None) -> None:
    launcher = Launcher(installation, directory, with_plugin=part.uses_plugin(installation))
    steps = [step for step, obstacle in select_steps(args, part, installation).items() if not obstacle]
    try:
        part.run(Job(launcher, args.seed, steps, args.output, router))
    finally:
        launcher.stop()


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interop-vllm: interrupted")
