"""The section of docs/benchmarks.md about the deployment with TLS and API tokens."""

from collections.abc import Callable
from typing import Any

# The parts of the row names in benchmarks.json.
LOOKUP, QUERY = "POST /lookup", "POST /query"
DIRECTORY_MATCH, DIRECTORY_LOOKUP = "POST /directory/match", "POST /directory/lookup"
SECURED, PLAINTEXT, LMCACHE = "secured", "plaintext", "LMCache"
CPU, THROUGHPUT = "CPU time", "throughput"

LABELS = {
    LOOKUP: "`POST /lookup` (in-process engines)",
    QUERY: "`POST /query`",
    DIRECTORY_MATCH: "`POST /directory/match`",
    DIRECTORY_LOOKUP: "`POST /directory/lookup`",
}

CONCLUSION = """\
- **With [TLS and API tokens](../bench/RESULTS.md#the-secured-deployment), a lookup takes {overhead:.1f} times the CPU time** \
of a plaintext one.{lmcache}
"""
LMCACHE_CONCLUSION = """
  LMCache's controller, which has no TLS, needs {gain:.0f} times as much as a secured replica."""

SECTION = """
## The secured deployment

The replicas use the certificates and API tokens that `kvctrld init` creates. LMCache's controller and coordinator have no TLS.
{baseline}
{tables}
Lookups go to a single replica over four open HTTP/1.1 connections, in runs that alternate between the systems. They hit prompts of 2,048
tokens, which MP servers hold for 8 ranks.{busy}

Command: `make bench LEGS=secured`
"""
WITH_LMCACHE = "They are measured in plaintext, in the same run. A dash marks a route that LMCache lacks."
WITHOUT_LMCACHE = "They were not part of this run."
BUSY = " The machine was busy with other work, which raises all CPU times, so throughput was not measured."


def row_name(work: str, setup: str, measure: str) -> str:
    return f"{work}, {setup}: {measure}"


def rows_of(leg: dict[str, Any], measure: str) -> dict[str, tuple[Any, Any]]:
    """Returns the secured and the plaintext row of each kind of work that has this measure."""
    rows = {row["what"]: row for row in leg["rows"]}
    return {work: (rows[row_name(work, SECURED, measure)], rows[row_name(work, PLAINTEXT, measure)])
            for work in LABELS if row_name(work, SECURED, measure) in rows}


def conclusion(leg: dict[str, Any]) -> str:
    """Returns the item for the summary at the top of the page."""
    secured, plaintext = rows_of(leg, CPU)[LOOKUP]
    lmcache = LMCACHE_CONCLUSION.format(gain=secured["lmcache"] / secured["ours"]) if secured["lmcache"] else ""
    return CONCLUSION.format(overhead=secured["ours"] / plaintext["ours"], lmcache=lmcache)


def lookup_gain(leg: dict[str, Any]) -> str:
    """Returns the figure that the README and the overview quote."""
    secured, _ = rows_of(leg, CPU)[LOOKUP]
    return f"{secured['ours'] / secured['lmcache']:.0%} of the CPU time"


def section(leg: dict[str, Any], value: Callable[[float | None, str], str]) -> str:
    """Returns the section. value formats a figure with its unit."""
    tables = ""
    for measure, heading in ((THROUGHPUT, "Throughput"), (CPU, "Server CPU time per lookup")):
        rows = rows_of(leg, measure)
        if rows:
            tables += f"\n| {heading} | LMCache, plaintext | kvctrl, secured | kvctrl, plaintext |\n|---|---|---|---|\n"
        for work, (secured, plaintext) in rows.items():
            figures = [value(figure, secured["unit"]) for figure in (secured["lmcache"], secured["ours"], plaintext["ours"])]
            tables += "| " + " | ".join([LABELS[work], *figures]) + " |\n"
    baseline = WITH_LMCACHE if any(row["lmcache"] for row in leg["rows"]) else WITHOUT_LMCACHE
    return SECTION.format(baseline=baseline, tables=tables, busy="" if rows_of(leg, THROUGHPUT) else BUSY)
