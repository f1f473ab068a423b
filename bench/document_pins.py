"""The section of docs/benchmarks.md about a stream of pins, as a router sends it."""

from typing import Any

from document_commands import OLDER

ENGINES, RANKS, TOKENS = 32, 4, 4096
SECONDS, ROUNDS = 15, 3

# The names of the rows in benchmarks.json.
RATE = f"pins of {TOKENS} tokens from {ENGINES} clients"
LEADER_CPU = "CPU time per pin on the leader"
FORWARDER_CPU = "CPU time per pin on the follower that forwards"
FOLLOWER_CPU = "CPU time per pin on the other follower"
ENGINES_CPU = "CPU time per pin in the mock engines"
SERIES = "a series of pins for one engine: p50"

LABELS = {
    RATE: "Pins per second",
    LEADER_CPU: "CPU time per pin: the controller, or the leader",
    FORWARDER_CPU: "The follower that forwards",
    FOLLOWER_CPU: "The other follower",
    ENGINES_CPU: "The mock engines",
    SERIES: "Median latency, with one client",
}

TEXT = """
## Command throughput

A router may pin a prompt at every request. Here, {engines} mock engines with {ranks} ranks each hold a prompt of {tokens:,} tokens, and one client
per engine pins it repeatedly for {seconds} s. The mocks answer at once, so the figures omit the work of a real engine. kvctrl runs as three
replicas whose list of operations is already full, and both the clients and the engines connect to a follower.
The systems take turns, and the table compares their medians over {rounds} rounds.
A round's ratio of the rates ranged from {low:.2f} to {high:.2f}.{notes}

| Measurement | LMCache | kvctrl | Ratio to LMCache | With `--log-store wal` | Ratio to LMCache |
|---|---|---|---|---|---|
{rows}

The three replicas and the mocks saturate both cores, whereas LMCache's controller can use only one. A single client waits for two commits
per pin, each of which the leader and then a follower must sync to disk.

Command: `make bench LEGS=pins`
"""


def older_row_name(name: str) -> str:
    return f"{name}, with {OLDER}"


def wal_row_name(name: str) -> str:
    return f"{name}, with --log-store wal"


def round_row_name(number: int) -> str:
    return f"{RATE}, round {number + 1}"


def rate_row(leg: dict[str, Any]) -> dict[str, Any]:
    rows: list[dict[str, Any]] = leg["rows"]
    return next(row for row in rows if row["what"] == RATE)


def condition(leg: dict[str, Any]) -> str:
    """Returns the words that must follow a figure from a machine that was not idle."""
    return ", while the machine was busy with other work" if leg["notes"] else ""


def quoted_rate(leg: dict[str, Any]) -> str:
    """Returns the figure that the sizing guide quotes."""
    return f"{rate_row(leg)['ours']:,.0f} pins per second{condition(leg)}"


def conclusion(leg: dict[str, Any]) -> str:
    """Returns the item for the summary at the top of the page."""
    rate = rate_row(leg)
    return (f"- **With many clients, three replicas completed [{rate['ours'] / rate['lmcache']:.1f} times as many pins]"
            f"(../bench/RESULTS.md#command-throughput)** as LMCache's controller{condition(leg)}.\n")


def section(leg: dict[str, Any]) -> str:
    named = {row["what"]: row for row in leg["rows"]}
    lines = []
    for name, label in LABELS.items():
        theirs = named[name]["lmcache"]
        figure = "{:,.0f}" if name == RATE else "{:.2f} ms"
        cells = [figure.format(theirs) if theirs else "-"]
        for ours in (named[name]["ours"], named[wal_row_name(name)]["ours"]):
            cells += [figure.format(ours), f"{ours / theirs:.2f}" if theirs else "-"]
        lines.append(f"| {label} | {' | '.join(cells)} |")
    ratios = [row["ours"] / row["lmcache"] for row in (named[round_row_name(number)] for number in range(ROUNDS))]
    return TEXT.format(engines=ENGINES, ranks=RANKS, tokens=TOKENS, seconds=SECONDS, rounds=ROUNDS, low=min(ratios), high=max(ratios),
                       notes="".join(" " + note for note in leg["notes"]), rows="\n".join(lines))
