"""Compares kvctrl's wrapper for production-stack's router with the router's own policies.

There are two benchmarks. One replays workloads against simulated engines, and the other measures the real router's CPU time.
document_production_stack.py defines the cases, and turns the results into a section of docs/benchmarks.md.
"""

import hashlib
import json
import os
import subprocess
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import stack_overhead
from document_production_stack import (
    AFTERMATH_MINUTES,
    CASES,
    CPU_GIB,
    EVENTS,
    PROMPT_SIZES,
    ROUTERS,
    SITUATIONS,
    WORKLOADS,
    Case,
    cpu_row_name,
    row_name,
)
from legs import ROOT, Leg, Row
from legs_routers import build_routerbench
from processes import GaveUp

TARGET = "R8"  # the ID under which benchmarks.json lists these results
CLIENT = os.path.join("clients", "python", "src")
REPLAY_SOURCES = "stack_replay.py", "stack_router.py", "stack_fleet.py", "stack_traffic.py", "virtual_loop.py"
SAVED_RESULTS = Path(ROOT, ".interop", "stack-replay")
CPU_BATCHES = 10


class Unit(NamedTuple):
    symbol: str
    scale: int  # converts a figure of stack_replay.py to this unit


PERCENT = Unit("%", scale=100)

# The unit of each figure that stack_replay.py prints.
UNITS = {
    "requests_per_second": Unit("/s", scale=1),
    "wait_p90_seconds": Unit("s", scale=1),
    "hit_rate": PERCENT,
    "failed": PERCENT,
    "retried": PERCENT,
    "first_engine_share": PERCENT,
}


class Job(NamedTuple):
    """One replay of a case with one routing policy. The seed selects a sample of the case's workload."""

    case: Case
    policy: str
    seed: int

    @property
    def workload_name(self) -> str:
        """Returns the name of the file that routerbench writes, or that of a workload that stack_traffic.py generates."""
        name = f"{self.case.workload.sample}-{self.seed}"
        return f"{name}.jsonl" if self.case.workload in WORKLOADS else name

    @property
    def run(self) -> dict[str, Any]:
        """Returns the fields of stack_replay.Run."""
        case, workload = self.case, self.case.workload
        fields = {
            "workload": self.workload_name,
            "chunk_tokens": workload.chunk_tokens,
            "warm_up_minutes": workload.warm_up_minutes,
            "minutes": workload.minutes,
            "cpu_gib": CPU_GIB[workload.cache],
            "policy": self.policy,
            "sessions": case.sessions,
        }
        fields |= ROUTERS[case.routers] | SITUATIONS[case.situation].run_fields
        if "restart" in fields or "event" in fields:
            fields["minutes"] = min(workload.minutes, AFTERMATH_MINUTES)
        return fields

    @property
    def figures(self) -> list[str]:
        """Returns the names of the figures that are recorded."""
        if self.case in EVENTS:
            figures = ["wait_p90_seconds", "failed", "retried"]
            if self.case.situation == "join":
                figures.append("first_engine_share")
        else:
            figures = ["wait_p90_seconds", "hit_rate"]
            if self.policy == "wrapper":  # All policies get the same requests, so the rate is recorded once.
                figures.append("requests_per_second")
        return figures


def environment() -> tuple[str, dict[str, str]]:
    """Returns the router's Python, and the variables that give it this checkout's client."""
    if not (python := os.environ.get("PRODUCTION_STACK")):
        raise GaveUp("set PRODUCTION_STACK to a Python that has production-stack's router and httpx; see docs/routing.md")
    return os.path.abspath(python), os.environ | {"PYTHONPATH": os.path.join(ROOT, CLIENT)}


def compare(leg: Leg) -> list[Row]:
    """Replays every case with every policy. Runs whose code and workload have not changed are not repeated."""
    python, _ = environment()
    home = leg.systems.home()
    seeds = leg.part_of(max(workload.samples for workload in WORKLOADS))
    distinct_samples = dict.fromkeys(workload.sample for workload in WORKLOADS)
    flags = ["-samples", ",".join(distinct_samples), "-seeds", str(seeds)]
    subprocess.run([*build_routerbench(home), *flags, "-write-workloads", home], check=True)
    leg.commands += [f"go run ./bench/internal/routerbench -chat $TRACE -agents $AGENT_TRACE {' '.join(flags)} -write-workloads .",
                     "$PRODUCTION_STACK bench/stack_replay.py"]
    jobs = plan(seeds)
    results = replay(python, jobs, home)
    rows = []
    for job in jobs:
        for figure in job.figures:
            name, unit = row_name(job.case, job.policy, job.seed, figure), UNITS[figure]
            rows.append(Row(TARGET, name, unit.symbol, unit.scale * results[job][figure]))
    return rows


def plan(max_seeds: int) -> list[Job]:
    """Returns all jobs. stack_replay.py keeps only its last workload in memory, so jobs with the same workload are adjacent."""

    def by_workload(job: Job) -> tuple[int, str, bool]:
        uses_responses_api = job.case.situation == "responses"  # A workload is read again for another API.
        return job.seed, job.case.workload.sample, uses_responses_api

    jobs = []
    for case in CASES:
        seeds = range(1, 1 + min(max_seeds, case.workload.samples))
        jobs += [Job(case, policy, seed) for policy in case.policies for seed in seeds]
    return sorted(jobs, key=by_workload)


def replay(python: str, jobs: list[Job], home: str) -> dict[Job, dict[str, float]]:
    """Returns the figures of each job. One process of stack_replay.py runs all that have no saved result, on the workloads in home."""
    client = Path(ROOT, CLIENT)
    sources = sorted(client.rglob("*.py")) + [Path(ROOT, "bench", name) for name in REPLAY_SOURCES]
    code_digest = digest(*sources)
    command = [python, os.path.join(ROOT, "bench", "stack_replay.py")]
    SAVED_RESULTS.mkdir(parents=True, exist_ok=True)
    results = {}
    with subprocess.Popen(command, cwd=home, env=os.environ | {"PYTHONPATH": str(client)}, text=True,
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin and process.stdout
        for job in jobs:
            run = json.dumps(job.run)
            saved = result_path(code_digest, Path(home, job.workload_name), run)
            if not saved.exists():
                print(run, file=process.stdin, flush=True)
                figures = process.stdout.readline()
                if not figures:
                    raise GaveUp(f"the replay of {run} has failed")
                saved.write_text(figures)
            results[job] = json.loads(saved.read_text())
    return results


def result_path(code_digest: str, workload: Path, run: str) -> Path:
    """Returns the file for the result of a run. Its name is a hash of everything that determines the result."""
    workload_digest = digest(workload) if workload.exists() else False  # A generated workload has no file.
    return SAVED_RESULTS / hashlib.sha256(f"{code_digest} {workload_digest} {run}".encode()).hexdigest()


@cache
def digest(*files: Path) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


def overhead(leg: Leg) -> list[Row]:
    """Measures the router's CPU time per request, with and without the wrapper."""
    python, env = environment()
    results = stack_overhead.measure(python, env, leg.systems.ports, leg.systems.home(), PROMPT_SIZES, leg.part_of(CPU_BATCHES))
    leg.notes.append(f"The machine's load average was {os.getloadavg()[0]:.0f}.")
    return [Row(TARGET, cpu_row_name(logic, size), "ms", 1000 * seconds) for (logic, size), seconds in results.items()]


ALONE = {"production-stack": compare, "production-stack-cpu": overhead}
