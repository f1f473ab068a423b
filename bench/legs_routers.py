"""The comparison of vllm-router's policies, R6: real routers, simulated engines, and a trace of real requests."""

import json
import os
import subprocess

import routers
from document_routing import ROUTER_POLICIES, ROUTER_REQUESTS, ROUTER_SCENARIOS, router_row_name
from legs import ROOT, Leg, Row
from legs_trace import path_of_trace
from processes import GaveUp

# The unit and the scale of each figure that routerbench prints.
FIGURES = {"hit_rate": ("%", 100), "load_imbalance": ("", 1), "wait_p90_seconds": ("s", 1)}


def compare(leg: Leg) -> list[Row]:
    """Runs each policy in each scenario."""
    path = path_of_trace()
    python = routers.prepare(os.path.join(ROOT, ".interop", "routers"))
    program = os.path.join(leg.systems.home(), "routerbench")
    subprocess.run(["go", "build", "-o", program, "./internal/sim/routerbench"], cwd=ROOT, check=True)
    programs = ["-kvctrld", leg.systems.binary, "-vllm-router", os.path.join(os.path.dirname(python), "vllm-router")]

    def run(scenario: str, policy: str) -> list[Row]:
        name, *router_flags = policy.split()
        arguments = ["-policy", name, *ROUTER_SCENARIOS[scenario].split(), "-requests", str(leg.part_of(ROUTER_REQUESTS)), path, *router_flags]
        done = subprocess.run([program, *programs, *arguments], capture_output=True, text=True)
        command = " ".join(["go run ./internal/sim/routerbench", *arguments]).replace(path, "$TRACE")
        if done.returncode:
            raise GaveUp(f"{command}: {done.stderr.strip()}")
        print(f"  {command}\n    {done.stdout.strip()}", flush=True)
        leg.commands.append(command)
        figures = json.loads(done.stdout)
        return [Row("R6", router_row_name(scenario, policy, figure), unit, scale * figures[figure])
                for figure, (unit, scale) in FIGURES.items()]

    rows = [row for scenario in ROUTER_SCENARIOS for policy in ROUTER_POLICIES for row in run(scenario, policy)]
    leg.notes.append(f"The machine's load average was {os.getloadavg()[2]:.0f}.")
    return rows


ALONE = {"routers": compare}
