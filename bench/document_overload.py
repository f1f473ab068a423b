"""The section of docs/benchmarks.md about a router that sends more pins than the controller can complete."""

from typing import Any, NamedTuple

ENGINES = 32
SECONDS, SECONDS_WITH_TIMEOUT = 120, 30  # Without a timeout, the queues take much longer to fill.
FACTORS = (2, 6)
TIMEOUTS = (2, 1, 0.5)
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
sends a multiple of that rate through both followers for {duration}, without waiting, and 50 lookups per second. It gives up after 30 s,
which is also the latency of a failed lookup. Percentages refer to each run's usual rate, and each line is from one run.
The usual rate varies widely between runs, so it does not compare the controllers.
LMCache's controller queues no commands: it fails a pin while its engine has another.{notes}

| Load | Controller | `?timeout=` | {labels} |
|---|---|---|---|---|---|---|---|
{rows}

At six times the rate, sending and refusing the excess takes much of both cores, so lookups wait. Without a timeout, thousands of pins
wait too, and an election remains possible.
With TLS, the excess must also be decrypted. At twice the rate and without a timeout, `BenchmarkOverload` in `tests/e2e` then had
63% of the usual rate succeed at the leader and 67% through the followers, against 76% and 89% without TLS, and no election.

Command: `make bench LEGS=overload`. Add `OVERLOAD=2x,6x-0.5s` to repeat only those runs.
`make bench LEGS=overload-before BEFORE=FILE,FILE` compares this build with older ones, and records nothing.
"""


class Run(NamedTuple):
    """One line of the table."""

    factor: int
    timeout: float = 0  # in seconds
    is_lmcache: bool = False

    @property
    def name(self) -> str:
        return f"{self.factor}x" + ("-lmcache" if self.is_lmcache else f"-{self.timeout:g}s" if self.timeout else "")

    def row_name(self, label: str) -> str:
        """LMCache's figures are the baseline of the rows without a timeout."""
        suffix = f", with a timeout of {self.timeout:g} s" if self.timeout else ""
        return f"{label.lower()}, at {self.factor} times the usual rate{suffix}"


RUNS = [run for factor in FACTORS for run in (Run(factor, is_lmcache=True), Run(factor), *(Run(factor, timeout) for timeout in TIMEOUTS))]


def figures_of(rows: list[dict[str, Any]]) -> dict[Run, dict[str, float | None]]:
    """Returns the figures of each run that has been recorded, by their labels."""
    named = {row["what"]: row for row in rows}
    return {run: {label: named[run.row_name(label)]["lmcache" if run.is_lmcache else "ours"] for label in UNITS}
            for run in RUNS if run.row_name(USUAL) in named}


def cell(figure: float | None, unit: str) -> str:
    if figure is None:
        return "-"
    return f"{figure:,.0f} ms" if unit == "ms" else f"{figure:,.0f}{unit}"


def section(leg: dict[str, Any]) -> str:
    recorded = figures_of(leg["rows"])
    lines = []
    for run, figures in recorded.items():
        setup = [f"{run.factor} times", "LMCache", "-"] if run.is_lmcache else ["", "kvctrl", f"{run.timeout:g} s" if run.timeout else "None"]
        lines.append("| " + " | ".join([*setup, *(cell(figures[label], unit) for label, unit in UNITS.items())]) + " |")
    duration = f"{SECONDS} s" + (f" ({SECONDS_WITH_TIMEOUT} s with a timeout)" if any(run.timeout for run in recorded) else "")
    return TEXT.format(shortest=min(PROMPT_MIX), longest=max(PROMPT_MIX), engines=ENGINES, duration=duration, labels=" | ".join(UNITS),
                       notes="".join(" " + note for note in leg["notes"]), rows="\n".join(lines))
