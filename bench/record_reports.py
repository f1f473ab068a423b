"""Records what a real MP server reports for a conversation, with one rank and with eight. A test holds the simulated server to it.

Usage: PYTHONPATH=interop python3 bench/record_reports.py
"""

import gzip
import json
import os
import tempfile

import release
from legs import ROOT
from processes import end_all
from real_server import RealServer

OUTPUT = os.path.join(ROOT, "internal", "sim", "simserver", "testdata", f"reports-{release.BASE}.jsonl.gz")
# Each step is a request with that many tokens, or 0 to empty L1.
STEPS = {"first turn": 768, "second turn": 1280, "repeated turn": 1280, "eviction": 0, "turn from disk": 1792}


def record(server: RealServer, ranks: int) -> list[str]:
    """Returns a line of JSON for each step, with the server's reports exactly as it sent them."""
    server.attach(ranks, max(STEPS.values()))
    server.do("clear")
    server.coordinator.take_reports()
    lines = []
    for step, tokens in STEPS.items():
        if tokens:
            server.do("serve", [[0, tokens]], "")
        else:
            server.do("clear")
        reports = [report.decode() for report in server.coordinator.take_reports()]
        lines.append(json.dumps({"ranks": ranks, "step": step, "tokens": tokens, "reports": reports}) + "\n")
    return lines


def main() -> None:
    package = release.prepare(release.BASE, os.path.join(ROOT, ".interop", "venv"))
    with tempfile.TemporaryDirectory() as home:
        try:
            server = RealServer(package, home, "--coordinator-event-reporting")
            lines = record(server, 1) + record(server, 8)
        finally:
            end_all()
    with gzip.open(OUTPUT, "wt") as f:
        f.writelines(lines)


if __name__ == "__main__":
    main()
