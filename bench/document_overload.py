"""The section of docs/benchmarks.md about a router that sends more pins than the controller can complete."""

from typing import Any

from document_commands import OLDER
from document_pins import older_row_name

ENGINES, SECONDS = 32, 120
FACTORS = (2, 6)
PROMPT_MIX = {4096: 10, 16_384: 6, 50_000: 3, 100_000: 1}  # how many of 20 prompts have each length

USUAL = "Usual rate"
SUCCEEDED = "Pins that succeed"
ELECTIONS = "New Raft terms"
LOOKUP_P99 = "Lookup latency, p99"
AFTERWARD = "Pins 5 to 10 s afterward"
UNITS = {USUAL: "/s", SUCCEEDED: "%", ELECTIONS: "", LOOKUP_P99: "ms", AFTERWARD: "%"}

TEXT = """
## Overload

One client for each of {engines} mock engines measures the usual rate of pins, with prompts of {shortest:,} to {longest:,} tokens. A router then
sends a multiple of that rate through both followers for {seconds} s, without waiting, and 50 lookups per second. It gives up after 30 s,
which is also the latency of a failed lookup. Percentages refer to each system's usual rate, and each figure is from one run.
LMCache's controller queues no commands: it fails a pin while its engine has another.{notes}

| Load | Measurement | LMCache | kvctrl {older} | kvctrl |
|---|---|---|---|---|
{rows}

At six times the rate, sending and refusing the excess takes most of both cores, so lookups wait, and an election remains possible.
With TLS, the excess must also be decrypted. At twice the rate, `BenchmarkOverload` in `tests/e2e` then had 63% of the usual rate
succeed at the leader and 67% through the followers, against 76% and 89% without TLS, and no election.

Command: `make bench LEGS=overload`
"""


def row_name(label: str, factor: int) -> str:
    return f"{label.lower()}, at {factor} times the usual rate"


def cell(figure: float | None, unit: str) -> str:
    if figure is None:
        return "-"
    return f"{figure:,.0f} ms" if unit == "ms" else f"{figure:,.0f}{unit}"


def section(leg: dict[str, Any]) -> str:
    named = {row["what"]: row for row in leg["rows"]}
    lines = []
    for factor in FACTORS:
        for label, unit in UNITS.items():
            name = row_name(label, factor)
            figures = (named[name]["lmcache"], named[older_row_name(name)]["ours"], named[name]["ours"])
            load = f"{factor} times" if label == USUAL else ""
            lines.append("| " + " | ".join([load, label, *(cell(figure, unit) for figure in figures)]) + " |")
    return TEXT.format(shortest=min(PROMPT_MIX), longest=max(PROMPT_MIX), engines=ENGINES, seconds=SECONDS, older=OLDER,
                       notes="".join(" " + note for note in leg["notes"]), rows="\n".join(lines))
