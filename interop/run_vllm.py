#!/usr/bin/env python3
"""Runs the manual's setups with real vLLM engines.

  in-process  docs/in-process.md: the model's outputs across the five operations, with each version of LMCache
  mp          docs/reference/vllm.md: the model's outputs across evictions, P2P reads, moves and drains
  routing     the same page: the predictions of POST /query, and the time to first token through vllm-router

The first run installs the official vLLM wheel in .interop/. To use your own, set VLLM to its vllm program. All processes run
in a network namespace with only a loopback interface, because vLLM and LMCache bind some ports on all addresses.

Exit codes: 0 if all checks pass, 1 if a check fails, and 3 if a prerequisite is missing.
"""

from __future__ import annotations

import argparse
import dataclasses
import json
import os
import shutil
import signal
import sys
import tempfile
import time

import namespace
from processes import CannotHave, GaveUp
from real_vllm import install, model, routing
from real_vllm.in_process import InProcessTest
from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.manual import RecipeError
from real_vllm.mp import MPTest
from real_vllm.mp_fixture import MPFixture
from real_vllm.outputs import CheckFailed

PARTS = ("in-process", "mp", "routing")
INSTALLATION_VARIABLE = "KVCTRL_INTEROP_VLLM_INSTALLATION"  # passes the installation into the network namespace
EXIT_NOT_TESTED = 3


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=PARTS, help="run one part")
    parser.add_argument("--seed", type=int, default=1, help="seed of the prompts and their order (default 1)")
    parser.add_argument("--output", metavar="FILE", help="measure routing with the full model, and write the results to this file as JSON")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a successful run")
    args = parser.parse_args()
    if INSTALLATION_VARIABLE not in os.environ:
        try:
            namespace.enter({INSTALLATION_VARIABLE: json.dumps(dataclasses.asdict(install.prepare(os.environ.get("VLLM"))))})
        except CannotHave as error:
            print(f"interop-vllm: not tested: {error}", file=sys.stderr)
            return EXIT_NOT_TESTED
    namespace.loopback_up()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))

    installation = install.Installation(**json.loads(os.environ[INSTALLATION_VARIABLE]))
    run_dir = tempfile.mkdtemp(prefix="kvctrl-vllm-")
    print(f"Testing with vLLM {installation.versions['vllm']} and {model.NAME}. Logs are in {run_dir}.", flush=True)
    failures = []
    for part in [args.only] if args.only else PARTS:
        for version in installation.lmcache_versions(in_process=part == "in-process"):
            title, start = f"{part} with LMCache {version}", time.monotonic()
            print(f"\n{title}", flush=True)
            launcher = Launcher(installation, version, os.path.join(run_dir, f"{part}-{version}"))
            try:
                run_part(part, launcher, args.seed, args.output)
                print(f"  passed in {time.monotonic() - start:.0f} s", flush=True)
            except (CheckFailed, GaveUp, RecipeError, OSError) as error:
                print(f"  FAILED: {error}", flush=True)
                failures.append(title)
            finally:
                launcher.stop()
    print(f"\nFAILED: {', '.join(failures)}" if failures else "\nAll checks passed.")
    if failures or args.keep:
        print(f"Logs are in {run_dir}.")
    else:
        shutil.rmtree(run_dir)
    return 1 if failures else 0


def run_part(part: str, launcher: Launcher, seed: int, output: str | None) -> None:
    installation = launcher.installation
    truncated = model.Model(installation.truncated_model)
    if part == "in-process":
        InProcessTest(InProcessFixture(launcher, truncated), seed).run()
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
