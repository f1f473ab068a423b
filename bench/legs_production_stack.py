"""The production-stack wrapper beside the router's own policies, R8: in a replay with simulated engines, and in the router's CPU time."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import stack_overhead
from document_production_stack import CPU_GIB, POLICIES, PROMPT_SIZES, ROUTERS, WORKLOADS, Workload, cpu_row_name, row_name
from legs import ROOT, Leg, Row
from legs_routers import build_routerbench
from processes import GaveUp

# The unit and the scale of each figure that stack_replay.py prints.
FIGURES = {"requests_per_second": ("/s", 1), "hit_rate": ("%", 100), "wait_p90_seconds": ("s", 1)}


def environment() -> tuple[str, dict[str, str]]:
    """Returns the router's Python, and the variables that give it this checkout's client."""
    if not (python := os.environ.get("PRODUCTION_STACK")):
        raise GaveUp("set PRODUCTION_STACK to a Python that has production-stack's router and httpx; see docs/routing.md")
    return os.path.abspath(python), os.environ | {"PYTHONPATH": os.path.join(ROOT, "clients", "python", "src")}


def compare(leg: Leg) -> list[Row]:
    """Replays every workload with every policy."""
    python, env = environment()
    home, seeds = leg.systems.home(), leg.part_of(max(workload.samples for workload in WORKLOADS))
    flags = ["-samples", ",".join(dict.fromkeys(workload.sample for workload in WORKLOADS)), "-seeds", str(seeds)]
    subprocess.run([*build_routerbench(home), *flags, "-write-workloads", home], check=True)
    leg.commands += [f"go run ./bench/internal/routerbench -chat $TRACE -agents $AGENT_TRACE {' '.join(flags)} -write-workloads .",
                     "$PRODUCTION_STACK bench/stack_replay.py"]

    def replay(job: tuple[Workload, int]) -> list[Row]:
        workload, seed = job
        runs = plan(workload, os.path.join(home, f"{workload.sample}-{seed}.jsonl"))
        done = subprocess.run([python, os.path.join(ROOT, "bench", "stack_replay.py")], env=env, text=True, stdout=subprocess.PIPE,
                              input="".join(json.dumps(run) + "\n" for run in runs.values()))
        if done.returncode:
            raise GaveUp(f"the replay of {workload.sample} has failed")
        return [Row("R8", row_name(workload, routers, policy, seed, figure), unit, scale * result[figure])
                for (routers, policy), result in zip(runs, map(json.loads, done.stdout.splitlines())) for figure, (unit, scale) in FIGURES.items()]

    with ThreadPoolExecutor(os.cpu_count()) as pool:
        jobs = [(workload, seed) for workload in WORKLOADS for seed in range(1, 1 + min(seeds, workload.samples))]
        return [row for rows in pool.map(replay, jobs) for row in rows]


def plan(workload: Workload, path: str) -> dict[tuple[str, str], dict[str, Any]]:
    """Returns the fields of each stack_replay.Run, by routers and policy."""
    common = {"workload": path, "chunk_tokens": workload.chunk_tokens, "minutes": workload.minutes, "cpu_gib": CPU_GIB[workload.cache]}
    return {(routers, policy): common | ROUTERS[routers] | POLICIES[policy] for routers in ROUTERS for policy in POLICIES}


def overhead(leg: Leg) -> list[Row]:
    python, env = environment()
    results = stack_overhead.measure(python, env, leg.systems.ports, leg.systems.home(), PROMPT_SIZES, leg.part_of(10))
    leg.notes.append(f"The machine's load average was {os.getloadavg()[0]:.0f}.")
    return [Row("R8", cpu_row_name(logic, size), "ms", 1000 * seconds) for (logic, size), seconds in results.items()]


ALONE = {"production-stack": compare, "production-stack-cpu": overhead}
