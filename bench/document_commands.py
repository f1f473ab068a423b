"""The section of docs/benchmarks.md about the latency of the controller's commands."""

from typing import Any

COMMANDS = ("lookup", "pin", "compress", "decompress", "move", "clear")  # in the order in which they are sent
LENGTHS = (2048, 131_072)
RANKS = 8
ROUNDS = 31
OLDER, OLDER_COMMIT = "0.15.0", "d16c42c7"

TEXT = """
## Command latency

Two mock engines with {ranks} ranks each report their cache events and answer at once, so the figures omit the work of a real engine.
kvctrl runs as three replicas, and both the client and the engines connect to a follower. It runs with `--unsafe-commands`,
because the source stores a prompt in every round, and would count as serving. The systems take turns, and each figure
is the median of {rounds} requests.{notes}

| Request | Tokens | LMCache | kvctrl | Ratio to LMCache |
|---|---|---|---|---|
{rows}

Commands with a short prompt take longer than with LMCache, because kvctrl replicates each one before it is sent, and then its outcome.
A move, a decompression and a clear also wait until the index shows their result. A move first checks its destination, and then sends
the prompt twice: to copy it, and to delete it.

Command: `make bench LEGS=commands`
"""


def row_name(command: str, length: int) -> str:
    """Returns the name of a row of the commands benchmark in benchmarks.json."""
    return f"POST /{command}, {length} tokens, {RANKS} ranks: p50"


def older_row_name(command: str, length: int) -> str:
    return f"{row_name(command, length)}, with {OLDER}"


def short_command_cost(leg: dict[str, Any]) -> str:
    """Returns the figure that the README and the overview quote."""
    ours, theirs = ([row[system] for row in short_commands(leg)] for system in ("ours", "lmcache"))
    return f"{min(ours):.0f} to {max(ours):.0f} ms, against {min(theirs):.0f} to {max(theirs):.0f} ms"


def short_commands(leg: dict[str, Any]) -> list[dict[str, Any]]:
    named = {row["what"]: row for row in leg["rows"]}
    return [named[row_name(command, min(LENGTHS))] for command in COMMANDS if command != "lookup"]


def conclusion(leg: dict[str, Any]) -> str:
    """Returns the item for the summary at the top of the page."""
    delays = [row["ours"] - row["lmcache"] for row in short_commands(leg)]
    return (f"- **[Commands](../bench/RESULTS.md#command-latency) with short prompts take {min(delays):.0f} to {max(delays):.0f} ms longer "
            "than with LMCache's controller,** because they are replicated.\n  Most commands with long prompts are faster.\n")


def section(leg: dict[str, Any]) -> str:
    named = {row["what"]: row for row in leg["rows"]}
    lines = []
    for length in LENGTHS:
        for command in COMMANDS:
            row = named[row_name(command, length)]
            times = " | ".join(f"{ms:.1f} ms" for ms in (row["lmcache"], row["ours"]))
            lines.append(f"| `POST /{command}` | {length:,} | {times} | {row['ours'] / row['lmcache']:.2f} |")
    return TEXT.format(ranks=RANKS, rounds=ROUNDS, notes="".join(" " + note for note in leg["notes"]), rows="\n".join(lines))
