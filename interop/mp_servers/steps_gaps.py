"""Replicas are killed while real MP servers report without a relay. The index must repair itself, and no server restarts."""

from __future__ import annotations

import time
from typing import Any

from mp_servers.fixture_gaps import CAPACITY, GapsFixture
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

REPAIR_SECONDS = 60  # the limit for a busy machine; an idle server is verified within about ten seconds


@step("start", "three replicas and two MP servers start, and L1 fills; differences from the index", {})
def _(fixture: GapsFixture) -> Any:
    fixture.start()
    fixture.serve(CAPACITY // 2)
    return fixture.differences


@step("kills", "replicas are killed (-9) under load; servers that have lost events, and how their gaps are repaired",
      {"lost events": ["mp-0", "mp-1"], "repaired by": ["turnover"]})
def _(fixture: GapsFixture) -> Any:
    def servers_with_losses() -> list[str]:
        return sorted(name for name, stream in fixture.status()["ingest"]["streams"].items() if stream["missing_batches"])

    with fixture.under_load():
        fixture.kill_replicas()
        wait_until("both servers have a gap", lambda: len(servers_with_losses()) == len(fixture.servers), REPAIR_SECONDS)
        gaps = fixture.gaps()
    ingest = fixture.status()["ingest"]
    fixture.remarks.append(f"{fixture.kills} kills, {ingest['batches_missing']} batches and {ingest['events_dropped']} events lost")
    return {"lost events": servers_with_losses(), "repaired by": sorted(set(gaps.values()))}


@step("turnover", "L1 turns over twice; gaps, and differences between each replica's index and each server's L1",
      {"gaps": {}, "differences": {}})
def _(fixture: GapsFixture) -> Any:
    fixture.serve(2 * CAPACITY)
    fixture.remarks.append(f"gaps when the load stops: {sorted(fixture.gaps())}")
    stopped = time.monotonic()
    wait_until("no gap is left", lambda: not fixture.gaps(), REPAIR_SECONDS)
    healing = fixture.status()["healing"]
    fixture.remarks.append(f"none after {time.monotonic() - stopped:.1f} s; {healing['repairs_completed']} repairs, "
                         f"{healing['keys_added']} keys added, {healing['keys_removed']} removed")
    return lambda: {"gaps": fixture.gaps(), "differences": fixture.differences()}


@step("strict", "kvctrld status --strict", "ok")
def _(fixture: GapsFixture) -> Any:
    return fixture.strict_status
