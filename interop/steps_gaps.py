"""Replicas are killed while real MP servers report without a relay. The index must repair itself, and no server restarts."""

from __future__ import annotations

import time
from typing import Any

from processes import wait_until
from script import Script
from stand_gaps import CAPACITY, GapsStand

STEPS = Script()
step = STEPS.step

REPAIR_SECONDS = 60  # the limit for a busy machine; an idle server is verified within about ten seconds


@step("start", "three replicas and two MP servers start, and L1 fills; differences from the index", {})
def _(stand: GapsStand) -> Any:
    stand.start()
    stand.serve(CAPACITY // 2)
    return stand.differences


@step("kills", "replicas are killed (-9) under load; servers that have lost events, and how their gaps are repaired",
      {"lost events": ["mp-0", "mp-1"], "repaired by": ["turnover"]})
def _(stand: GapsStand) -> Any:
    def servers_with_losses() -> list[str]:
        return sorted(name for name, stream in stand.status()["ingest"]["streams"].items() if stream["missing_batches"])

    with stand.under_load():
        stand.kill_replicas()
        wait_until("both servers have a gap", lambda: len(servers_with_losses()) == len(stand.servers), REPAIR_SECONDS)
        gaps = stand.gaps()
    ingest = stand.status()["ingest"]
    stand.remarks.append(f"{stand.kills} kills, {ingest['batches_missing']} batches and {ingest['events_dropped']} events lost")
    return {"lost events": servers_with_losses(), "repaired by": sorted(set(gaps.values()))}


@step("turnover", "L1 turns over twice; gaps, and differences between each replica's index and each server's L1",
      {"gaps": {}, "differences": {}})
def _(stand: GapsStand) -> Any:
    stand.serve(2 * CAPACITY)
    stand.remarks.append(f"gaps when the load stops: {sorted(stand.gaps())}")
    stopped = time.monotonic()
    wait_until("no gap is left", lambda: not stand.gaps(), REPAIR_SECONDS)
    healing = stand.status()["healing"]
    stand.remarks.append(f"none after {time.monotonic() - stopped:.1f} s; {healing['repairs_completed']} repairs, "
                         f"{healing['keys_added']} keys added, {healing['keys_removed']} removed")
    return lambda: {"gaps": stand.gaps(), "differences": stand.differences()}


@step("strict", "kvctrld status --strict", "ok")
def _(stand: GapsStand) -> Any:
    return stand.strict_status
