"""The section of RESULTS.md about the costs inside an MP server."""

from collections.abc import Callable
from typing import Any

HIT_TOKENS, MISS_TOKENS = 76_800, 12_288
PEERS = (0, 3, 15, 49)

# The parts of the row names in benchmarks.json.
SILENT, REPORTING = "Hit, without event reporting", "Hit, with event reporting"
FREQUENT, LARGE_CHUNKS = "With reporting and `--coordinator-event-flush-interval 0.1`", "With reporting and `--chunk-size 1024`"
CPU, LATENCY = "CPU time", "median latency"

SECTION = """
## Costs in the MP server

A real server (LMCache 0.5.7.post1) answers 20 lookups in a row for 8 ranks. A hit has {hit:,} tokens, on a server with a disk.
A miss has {miss:,} tokens, on a server without a disk or event reporting. A second real server stands in for all its peers.
These costs are the same with any coordinator.{notes}

| Lookup | Server's CPU time | Median latency |
|---|---|---|
{rows}

Command: `make bench LEGS=server-costs`
"""


def with_peers(peers: int) -> str:
    return f"Miss, with {peers} P2P peers"


def section(leg: dict[str, Any], value: Callable[[float | None, str], str]) -> str:
    """Returns the section. value formats a figure with its unit."""
    figures = {row["what"]: value(row["lmcache"], row["unit"]) for row in leg["rows"]}
    rows = [f"| {setup} | {figures[f'{setup}: {CPU}']} | {figures[f'{setup}: {LATENCY}']} |"
            for setup in (SILENT, REPORTING, FREQUENT, LARGE_CHUNKS, *map(with_peers, PEERS))]
    return SECTION.format(hit=HIT_TOKENS, miss=MISS_TOKENS, rows="\n".join(rows), notes="".join("\n" + note for note in leg["notes"]))
