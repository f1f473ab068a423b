"""The benchmark with real vLLM engines, R5: runs interop/run_vllm.py and converts its results to rows."""

import json
import os
import subprocess
import tempfile
from typing import Any

from document import VLLM_EXACT, VLLM_LAST_BLOCK, VLLM_P2P_HITS, VLLM_REQUESTS, ttft_row_name
from legs import ROOT, Leg, Row
from processes import GaveUp
from real_vllm.predictions import EXACT, LAST_BLOCK, P2P_HIT

UNITS = {"seconds": "s", "percent": "%", "turns": ""}  # by the last word of a statistic's name


def vllm(leg: Leg) -> list[Row]:
    """Measures the accuracy of POST /query and the time to first token, with the vLLM that the variable VLLM names."""
    with tempfile.TemporaryDirectory() as directory:
        path = os.path.join(directory, "results.json")
        if subprocess.run([os.path.join(ROOT, "interop", "run_vllm.py"), "--only", "routing", "--output", path]).returncode:
            raise GaveUp("interop/run_vllm.py failed")
        with open(path) as output:
            results = json.load(output)
    leg.commands.append("interop/run_vllm.py --only routing --output FILE")
    leg.notes.append(f"The run used {results['versions']} and the model {results['model']}.")
    leg.notes.append(f"The machine's load average was {results['load_average']:.0f} on {os.cpu_count()} cores.")
    return rows(results)


def rows(results: dict[str, Any]) -> list[Row]:
    verdicts = results["predictions"]
    counts = {
        VLLM_REQUESTS: sum(verdicts.values()),
        VLLM_EXACT: verdicts.get(EXACT, 0),
        VLLM_LAST_BLOCK: verdicts.get(LAST_BLOCK, 0),
        VLLM_P2P_HITS: verdicts.get(P2P_HIT, 0),
    }
    converted = [Row("R5", name, "", count) for name, count in counts.items()]
    for setup, policies in results["ttft"].items():
        for policy, statistics in policies.items():
            for statistic, figure in statistics.items():
                converted.append(Row("R5", ttft_row_name(setup, policy, statistic), UNITS[statistic.split("_")[-1]], figure))
    return converted


ALONE = {"vllm": vllm}
