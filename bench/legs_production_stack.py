"""The production-stack wrapper beside the router's own policies, R8, with routerbench's simulated engines."""

import json
import os
import re
import shlex
import subprocess

from document_production_stack import POLICIES, WORKLOADS
from document_routing import router_row_name
from legs import ROOT, Leg, Row
from legs_routers import build_routerbench
from processes import GaveUp

# The unit and the scale of each figure that routerbench prints.
FIGURES = {"requests_per_second": ("/s", 1), "hit_rate": ("%", 100), "wait_p90_seconds": ("s", 1), "busiest_share": ("%", 100)}


def compare(leg: Leg) -> list[Row]:
    """Runs every policy on every workload. With a file in JOURNAL, an interrupted benchmark can be resumed."""
    python = os.environ.get("PRODUCTION_STACK")
    if not python:
        raise GaveUp("set PRODUCTION_STACK to a Python that has production-stack's router and httpx; see docs/routing.md")
    command = [*build_routerbench(leg.systems.home()), "-python", python, "-journal", os.environ.get("JOURNAL", "")]
    env = os.environ | {"PYTHONPATH": os.path.join(ROOT, "clients", "python", "src")}
    policies = "|".join(re.escape(f"{replicas}/{setup}") for replicas, setup in POLICIES)
    rows = []
    for case, (_, seeds) in WORKLOADS.items():
        flags = ["-goodput=false", "-seeds", str(leg.part_of(seeds)), "-run", f"^{case}/({policies})$"]
        leg.commands.append(f"go run ./bench/internal/routerbench -chat $TRACE -agents $AGENT_TRACE -python $PRODUCTION_STACK {shlex.join(flags)}")
        done = subprocess.run([*command, *flags], env=env, stdout=subprocess.PIPE, text=True)
        if done.returncode:
            raise GaveUp(f"routerbench has failed, after these results:\n{done.stdout}")
        for result in map(json.loads, sorted(done.stdout.splitlines())):
            rows += [Row("R8", router_row_name(case, result["routers"], result["setup"], result["seed"], figure), unit, scale * result[figure])
                     for figure, (unit, scale) in FIGURES.items()]
    return rows


ALONE = {"production-stack": compare}
