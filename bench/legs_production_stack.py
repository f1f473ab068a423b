"""The production-stack wrapper beside the router's own policies, R8: in a replay with simulated engines, and in the router's CPU time."""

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

CLIENT = os.path.join("clients", "python", "src")
REPLAY = "stack_replay.py", "stack_router.py", "stack_fleet.py", "stack_traffic.py", "virtual_loop.py"
RESULTS = Path(ROOT, ".interop", "stack-replay")  # of earlier runs, by a hash of all that determines them

# The unit and the scale of each figure that stack_replay.py prints.
FIGURES = {"requests_per_second": ("/s", 1), "hit_rate": ("%", 100), "wait_p90_seconds": ("s", 1),
           "failed": ("%", 100), "retried": ("%", 100), "first_engine_share": ("%", 100)}


class Job(NamedTuple):
    case: Case
    policy: str
    seed: int

    @property
    def run(self) -> dict[str, Any]:
        """Returns the fields of stack_replay.Run."""
        case, workload = self.case, self.case.workload
        fields = {"workload": f"{workload.sample}-{self.seed}{'.jsonl' * (workload in WORKLOADS)}", "chunk_tokens": workload.chunk_tokens,
                  "warm_up_minutes": workload.warm_up_minutes, "minutes": workload.minutes, "cpu_gib": CPU_GIB[workload.cache],
                  "policy": self.policy, "sessions": case.sessions}
        fields |= ROUTERS[case.routers] | SITUATIONS[case.situation][1]
        if "restart" in fields or "event" in fields:
            fields["minutes"] = min(workload.minutes, AFTERMATH_MINUTES)
        return fields

    @property
    def figures(self) -> list[str]:
        if self.case in EVENTS:
            return ["wait_p90_seconds", "failed", "retried"] + ["first_engine_share"] * (self.case.situation == "join")
        return ["wait_p90_seconds", "hit_rate"] + ["requests_per_second"] * (self.policy == "wrapper")


def environment() -> tuple[str, dict[str, str]]:
    """Returns the router's Python, and the variables that give it this checkout's client."""
    if not (python := os.environ.get("PRODUCTION_STACK")):
        raise GaveUp("set PRODUCTION_STACK to a Python that has production-stack's router and httpx; see docs/routing.md")
    return os.path.abspath(python), os.environ | {"PYTHONPATH": os.path.join(ROOT, CLIENT)}


def compare(leg: Leg) -> list[Row]:
    """Replays every case with every policy. Runs whose code and workload have not changed are not repeated."""
    python, _ = environment()
    home, seeds = leg.systems.home(), leg.part_of(max(workload.samples for workload in WORKLOADS))
    flags = ["-samples", ",".join(dict.fromkeys(workload.sample for workload in WORKLOADS)), "-seeds", str(seeds)]
    subprocess.run([*build_routerbench(home), *flags, "-write-workloads", home], check=True)
    leg.commands += [f"go run ./bench/internal/routerbench -chat $TRACE -agents $AGENT_TRACE {' '.join(flags)} -write-workloads .",
                     "$PRODUCTION_STACK bench/stack_replay.py"]
    jobs = plan(seeds)
    results = replay(python, jobs, home)
    return [Row("R8", row_name(*job, figure), FIGURES[figure][0], FIGURES[figure][1] * results[job][figure])
            for job in jobs for figure in job.figures]


def plan(seeds: int) -> list[Job]:
    """Returns the runs, with those of one workload in a row, so that it is read once."""
    jobs = [Job(case, policy, seed) for case in CASES for policy in case.policies for seed in range(1, 1 + min(seeds, case.workload.samples))]
    return sorted(jobs, key=lambda job: (job.seed, job.case.workload.sample, job.case.situation == "responses"))


def replay(python: str, jobs: list[Job], home: str) -> dict[Job, dict[str, float]]:
    """Runs jobs with the workloads in home."""
    client = Path(ROOT, CLIENT)
    code = digest(*sorted(client.rglob("*.py")), *(Path(ROOT, "bench", name) for name in REPLAY))
    command = [python, os.path.join(ROOT, "bench", "stack_replay.py")]
    RESULTS.mkdir(parents=True, exist_ok=True)
    results = {}
    with subprocess.Popen(command, cwd=home, env=os.environ | {"PYTHONPATH": str(client)}, text=True,
                          stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin and process.stdout
        for job in jobs:
            run, workload = json.dumps(job.run), Path(home, job.run["workload"])
            saved = RESULTS / hashlib.sha256(f"{code} {workload.exists() and digest(workload)} {run}".encode()).hexdigest()
            if not saved.exists():
                print(run, file=process.stdin, flush=True)
                figures = process.stdout.readline()
                if not figures:
                    raise GaveUp(f"the replay of {run} has failed")
                saved.write_text(figures)
            results[job] = json.loads(saved.read_text())
    return results


@cache
def digest(*files: Path) -> str:
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()


def overhead(leg: Leg) -> list[Row]:
    python, env = environment()
    results = stack_overhead.measure(python, env, leg.systems.ports, leg.systems.home(), PROMPT_SIZES, leg.part_of(10))
    leg.notes.append(f"The machine's load average was {os.getloadavg()[0]:.0f}.")
    return [Row("R8", cpu_row_name(logic, size), "ms", 1000 * seconds) for (logic, size), seconds in results.items()]


ALONE = {"production-stack": compare, "production-stack-cpu": overhead}
