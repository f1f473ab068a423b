"""The comparison of routing policies, R6: real routers, simulated engines, and traces of real requests."""

import json
import os
import subprocess
import sys
from typing import Any

import namespace
from document_routing import ESTIMATE_FLAGS, FLEET_FLAGS, router_row_name
from legs import ROOT, Leg, Row
from legs_trace import path_of_trace
from processes import GaveUp
from routing import routers

PICKER = "github.com/llm-d/llm-d-router/cmd/epp@v1.0.0"
# The unit and the scale of each figure that routerbench prints.
FIGURES = {
    "goodput": ("/s", 1),
    "requests_per_second": ("/s", 1),
    "hit_rate": ("%", 100),
    "wait_p90_seconds": ("s", 1),
}
ESTIMATED_POLICIES = "kvctrl", "kvctrl_vllm_router", "vllm_router_history", "session_affinity"
# A trial run measures one setup in two cases, at one load.
TRIAL_FLAGS = ["-run", r"^(agents-l2|rollout-stable)/3/kv_aware\+kvctrl$", "-seeds", "1", "-goodput=false"]
# A Python program that brings up the loopback interface of a new network namespace, and then runs its arguments.
WITH_LOOPBACK = "import namespace, os, sys; namespace.loopback_up(); os.execv(sys.argv[1], sys.argv[1:])"


def compare(leg: Leg) -> list[Row]:
    """Runs routerbench, and kvctrld estimate on the same workloads."""
    home = leg.systems.home()
    program, *flags = build_routerbench(home)
    is_trial = leg.part_of(100) < 100
    if is_trial:
        flags += TRIAL_FLAGS
    else:
        flags += ["-epp", install_picker()]
    python = routers.prepare(os.environ.get("KVCTRL_ROUTERS_VENV") or os.path.join(ROOT, ".interop", "routers"))

    leg.commands.append("go run ./bench/internal/routerbench -chat $TRACE -agents $AGENT_TRACE")
    in_namespace = [*namespace.command(), sys.executable, "-c", WITH_LOOPBACK]
    command = [*in_namespace, program, *flags, "-kvctrld", leg.systems.binary, "-python", python]
    done = subprocess.run(command, cwd=os.path.dirname(namespace.__file__), stdout=subprocess.PIPE, text=True)
    if done.returncode:
        raise GaveUp(f"routerbench has failed, after these results:\n{done.stdout}")
    subprocess.run([program, *flags, "-write-workloads", home], check=True)
    return rows(leg, [json.loads(line) for line in done.stdout.splitlines()], home)


def build_routerbench(directory: str) -> list[str]:
    """Builds routerbench, and returns its path and the flags for the traces."""
    if not os.environ.get("AGENT_TRACE"):
        raise GaveUp("name the traces of https://github.com/callanjfox/kv-cache-tester in AGENT_TRACE, such as 'traces/*.json'")
    program = os.path.join(directory, "routerbench")
    subprocess.run(["go", "build", "-o", program, "./bench/internal/routerbench"], cwd=ROOT, check=True)
    return [program, "-chat", os.path.abspath(path_of_trace()), "-agents", os.path.abspath(os.environ["AGENT_TRACE"])]


def install_picker() -> str:
    """Builds llm-d's endpoint picker, which takes some minutes the first time, and returns its path."""
    directory = os.path.join(ROOT, ".interop", "picker")
    env = {**os.environ, "GOBIN": directory, "GOTOOLCHAIN": "auto", "CGO_ENABLED": "0"}
    subprocess.run(["go", "install", PICKER], env=env, check=True)
    return os.path.join(directory, "epp")


def rows(leg: Leg, results: list[dict[str, Any]], workloads: str) -> list[Row]:
    """Returns the rows of routerbench's results, and those of the estimates for its workloads."""
    results = sorted(results, key=lambda result: (result["case"], result["routers"], result["setup"], result["seed"]))
    loads = [result["load_average"] for result in results]
    leg.notes.append(f"The machine's load average was {min(loads):.0f} to {max(loads):.0f}.")

    found = []
    estimated_runs = set()
    for result in results:
        found += measured_rows(result)
        if result["case"] in ESTIMATE_FLAGS:
            estimated_runs.add((result["case"], result["routers"], result["seed"]))
    for case, replicas, seed in sorted(estimated_runs):
        found += estimate_rows(leg, workloads, case, replicas, seed)
    return found


def measured_rows(result: dict[str, Any]) -> list[Row]:
    """Returns a row for each figure of one result of routerbench."""
    found = []
    for figure, (unit, scale) in FIGURES.items():
        if figure in result:
            name = router_row_name(result["case"], result["routers"], result["setup"], result["seed"], figure)
            found.append(Row("R6", name, unit, scale * result[figure]))
    return found


def estimate_rows(leg: Leg, workloads: str, case: str, replicas: int, seed: int) -> list[Row]:
    """Runs kvctrld estimate on one file in the directory workloads, and returns rows for its hit rates and verdict."""
    flags = f"{FLEET_FLAGS} {ESTIMATE_FLAGS[case]} --routers {replicas}"
    if seed == 1:
        leg.commands.append(f"kvctrld estimate {case}-1.jsonl {flags}")
    workload = os.path.join(workloads, f"{case}-{seed}.jsonl")
    command = [leg.systems.binary, "estimate", workload, "--json", *flags.split()]
    report = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)

    def row(figure: str, unit: str, value: float) -> Row:
        return Row("R6", router_row_name(case, replicas, "estimate", seed, figure), unit, value)

    hit_rates = [row(policy, "%", 100 * report["hit_rates"][policy]) for policy in ESTIMATED_POLICIES]
    return [*hit_rates, row("improves", "", int(report["verdict"]["improves"]))]


ALONE = {"routers": compare}
