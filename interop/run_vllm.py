#!/usr/bin/env python3
"""Runs the setup of docs/reference/vllm.md with your own vLLM, checks the predictions of POST /query, and measures the time to first token.

VLLM is the path of the vllm program. Its Python environment must also contain lmcache, nixl and vllm-router. This program
installs none of them. All processes run in a network namespace with only a loopback interface, because vLLM binds its KV
event ports on all addresses.

Exit codes: 0 if all checks pass, 1 if a check fails, and 3 if a prerequisite is missing.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
from collections import Counter
from typing import Any

import front
import namespace
import vllm_predictions
import vllm_ttft
from processes import CannotHave, GaveUp
from vllm_recipe import NODES, ROOT, Recipe, RecipeError
from vllm_stack import CACHE_AWARE, Programs, Stack

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SETUP_VARIABLE = "KVCTRL_INTEROP_VLLM_SETUP"  # passes the result of prepare() into the network namespace
DOWNLOAD_TIMEOUT_SECONDS = 1800
EXIT_NOT_TESTED = 3

# The share of follow-up turns that cache-aware routing may send to a new engine. vllm-router has no index for a moment while
# it reconnects after the leader is killed.
MAX_MISROUTED_SHARE = 0.1

# These two programs run in the user's Python environment.
PRINT_VERSIONS = """
import importlib.metadata, json, sys
versions = {}
for package in sys.argv[1:]:
    try:
        versions[package] = importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        versions[package] = None
print(json.dumps(versions))
"""
DOWNLOAD_MODEL = """
import sys, huggingface_hub
print(huggingface_hub.snapshot_download(sys.argv[1], allow_patterns=["*.json", "*.txt", "*.safetensors"]))
"""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1, help="seed of the conversations and their order (default 1)")
    parser.add_argument("--output", metavar="FILE", help="write the results to this file as JSON")
    parser.add_argument("--keep", action="store_true", help="keep the logs of a successful run")
    args = parser.parse_args()
    if SETUP_VARIABLE not in os.environ:
        try:
            namespace.enter({SETUP_VARIABLE: json.dumps(prepare())})
        except CannotHave as error:
            print(f"interop-vllm: not tested: {error}", file=sys.stderr)
            return EXIT_NOT_TESTED
    namespace.loopback_up()
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))

    setup = json.loads(os.environ[SETUP_VARIABLE])
    run_dir = tempfile.mkdtemp(prefix="kvctrl-vllm-")
    print(f"Testing with {setup['versions']} and {MODEL}. Logs are in {run_dir}.", flush=True)
    stack = Stack(Programs(**setup["programs"]), Recipe(setup["model_path"]), run_dir)
    try:
        results, failures = run(stack, args.seed)
    except (GaveUp, RecipeError, OSError) as error:
        results, failures = {}, [str(error)]
    finally:
        stack.stop()
    if args.output and results:
        with open(args.output, "w") as output:
            json.dump({"model": MODEL, "versions": setup["versions"], **results}, output, indent=1)
    for failure in failures:
        print(f"FAILED: {failure}")
    if failures or args.keep:
        print(f"Logs are in {run_dir}.")
    else:
        shutil.rmtree(run_dir)
    if not failures:
        print("All checks passed.")
    return 1 if failures else 0


def prepare() -> dict[str, Any]:
    """Finds the programs and downloads the model. Raises CannotHave with the remedy if a prerequisite is missing."""
    requested = os.environ.get("VLLM")
    if not requested:
        raise CannotHave("VLLM is not set. Run: make interop-vllm VLLM=/path/to/bin/vllm (see docs/reference/vllm.md)")
    vllm = shutil.which(os.path.expanduser(requested))
    if not vllm:
        raise CannotHave(f"VLLM={requested} is not an executable file. Set VLLM to the vllm program, such as venv/bin/vllm")
    bin_dir = os.path.dirname(os.path.realpath(vllm))
    python = shutil.which("python3", path=bin_dir)
    if not python:
        raise CannotHave(f"{bin_dir} has no python3. Set VLLM to the vllm program of a virtual environment")
    versions = json.loads(run_python(python, "read the package versions", PRINT_VERSIONS, "vllm", "lmcache", "vllm-router", "nixl"))
    if missing := [package for package, version in versions.items() if not version]:
        raise CannotHave(f"the environment of {vllm} lacks these packages: {', '.join(missing)}. "
                         f"Install them with: {python} -m pip install {' '.join(missing)}")
    programs = {
        "kvctrld": os.path.abspath(os.environ.get("KVCTRLD") or os.path.join(ROOT, "bin", "kvctrld")),
        "vllm": os.path.realpath(vllm),
        "lmcache": os.path.join(bin_dir, "lmcache"),
        "router": os.path.join(bin_dir, "vllm-router"),
        "haproxy": front.prepare(),
    }
    for path in programs.values():
        if not os.access(path, os.X_OK):
            raise CannotHave(f"{path} does not exist or is not executable")
    return {
        "programs": programs,
        "versions": ", ".join(f"{package} {version}" for package, version in versions.items()),
        "model_path": run_python(python, f"download {MODEL} (260 MB)", DOWNLOAD_MODEL, MODEL),
    }


def run_python(python: str, purpose: str, program: str, *arguments: str) -> str:
    """Runs a Python program in the user's environment, and returns the last line of its output."""
    try:
        result = subprocess.run([python, "-c", program, *arguments], capture_output=True, text=True, timeout=DOWNLOAD_TIMEOUT_SECONDS)
    except subprocess.TimeoutExpired:
        raise CannotHave(f"cannot {purpose} within {DOWNLOAD_TIMEOUT_SECONDS} s") from None
    if result.returncode or not result.stdout.strip():
        cause = (result.stderr.strip().splitlines() or ["no output"])[-1]
        raise CannotHave(f"cannot {purpose}: {cause}")
    return result.stdout.strip().splitlines()[-1]


def run(stack: Stack, seed: int) -> tuple[dict[str, Any], list[str]]:
    """Runs all phases, and returns the results and the failed checks."""
    print("Starting the replicas, MP servers, engines and routers. On a CPU, this takes several minutes.", flush=True)
    stack.start(vllm_predictions.L1_GIB)
    print("\nPredictions of POST /query, without P2P", flush=True)
    predictions = vllm_predictions.PredictionTest(stack, seed)
    predictions.run_without_p2p()
    failures = check_status(stack)

    ttft, load_averages = {}, []
    for name, p2p in (("without P2P", False), ("with P2P", True)):
        print(f"\nRestarting the MP servers {name}", flush=True)
        stack.restart_servers(NODES, vllm_ttft.L1_GIB, p2p)
        if p2p:
            print("\nPredictions of POST /query, with P2P", flush=True)
            predictions.run_with_p2p()
        print(f"\nTime to first token, {name}", flush=True)
        ttft[name] = vllm_ttft.summarize(vllm_ttft.measure(stack, seed))
        load_averages.append(os.getloadavg()[1])

    failures += report_predictions(predictions.samples)
    for name, summary in ttft.items():
        failures += report_ttft(name, summary)
    results = {
        "predictions": Counter(sample.verdict() for sample in predictions.samples),
        "ttft": ttft,
        "load_average": statistics.mean(load_averages),
    }
    return results, failures


def check_status(stack: Stack) -> list[str]:
    """Checks that kvctrl reports no problem for the documented setup."""
    status = stack.kvctrld("status", "--strict")
    return [f"kvctrld status --strict exited with {status.returncode}:\n{status.stdout}{status.stderr}"] if status.returncode else []


def report_predictions(samples: list[vllm_predictions.Sample]) -> list[str]:
    """Prints the cause of each difference between a prediction and cached_tokens, and returns the failed checks."""
    verdicts = [sample.verdict() for sample in samples]
    print(f"\nPOST /query predicted cached_tokens exactly for {verdicts.count(vllm_predictions.EXACT)} of {len(samples)} requests.")
    failures = [f"the requests did not produce {case}" for case in vllm_predictions.missing_cases(samples)]
    for number, (sample, verdict) in enumerate(zip(samples, verdicts), 1):
        if verdict == vllm_predictions.EXACT:
            continue
        difference = (f"request {number}: predicted {sample.predicted.disk} ({sample.predicted.gpu} in the GPU), "
                      f"cached {sample.cached_tokens} ({sample.gpu_cached_tokens} in the GPU): {vllm_predictions.EXPLANATIONS[verdict]}")
        print(f"  {difference}")
        if verdict == vllm_predictions.WRONG:
            failures.append(difference)
    return failures


def report_ttft(name: str, summary: dict[str, vllm_ttft.Statistics]) -> list[str]:
    """Prints the statistics of all policies, and returns the failed checks. Times are reported but not checked."""
    cache_aware = summary[CACHE_AWARE]
    print(f"\n{'Follow-up turns ' + name:<30}", *(f"{policy:>23}" for policy in summary))
    for statistic in cache_aware:
        print(f"{statistic:<30}", *(f"{figures[statistic]:>23.3g}" for figures in summary.values()))
    if cache_aware["new_engine_turns"] > MAX_MISROUTED_SHARE * cache_aware["turns"]:
        return [f"cache-aware routing {name} sent {cache_aware['new_engine_turns']} of {cache_aware['turns']} follow-up turns to a new engine"]
    return []


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit("interop-vllm: interrupted")
