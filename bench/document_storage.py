"""The section of RESULTS.md about the storage limit."""

import math
from typing import Any

STORES = ("fs", "fs_native", "s3", "valkey")

TEXT = """
## Storage limit

A real MP server (LMCache 0.5.7.post1) writes five times its limit of 8 MiB, at 0.625 MiB/s. Meanwhile, it restarts three times, twice
under a new ID, and kvctrl's leader is killed. Its events pass through a relay, and its older files have been scanned once.
The usage is measured at the store, and its excess depends on the write rate, not on the size of the limit. Directories fare worse
because the limit [waits for their store ID](../docs/mp/reference/pools.md#store-ids) after each restart, and no agent sends it here. {notes}

| Store | Largest excess, in seconds of writes |
|---|---|
{rows}

Command: `make bench LEGS=storage`
"""


def row_name(store: str) -> str:
    """Returns the name of a row of the storage benchmark in benchmarks.json."""
    return f"largest excess over the limit with {store}, in seconds of writes"


def section(leg: dict[str, Any]) -> str:
    excess = {row["what"]: row["ours"] for row in leg["rows"]}
    rows = [f"| `{store}` | {excess[row_name(store)]:.1f} |" for store in STORES]
    return TEXT.format(notes=" ".join(leg["notes"]), rows="\n".join(rows))


def largest_excess(leg: dict[str, Any]) -> str:
    """Returns the README's figure, rounded up."""
    return f"{math.ceil(max(row['ours'] for row in leg['rows']))} seconds of writes"
