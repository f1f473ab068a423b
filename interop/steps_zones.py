"""The script for two zones with a store each: the limit holds per store, and a purge ends verified with nothing left."""

from __future__ import annotations

from typing import Any

from processes import wait_until
from script import Script
from stand_adapters import CHUNKS, PATIENCE, TOKENS, span
from stand_zones import LIMIT, PROMPT_BYTES, ZonesStand

STEPS = Script()
step = STEPS.step

FULL = LIMIT // PROMPT_BYTES  # the limit, in prompts
BUSY, QUIET = "mp-0", "mp-1"
LEAVING = range(50, 52)


@step("start", "an MP server starts in each zone, with a scan sidecar if its store is a directory", [TOKENS, TOKENS])
def _(stand: ZonesStand) -> Any:
    chunk_sizes = stand.start()
    stand.start_sidecars()
    return chunk_sizes


@step("pools", "the zones store two and three prompts: the prompts in each pool", [2, 3])
def _(stand: ZonesStand) -> Any:
    stand.store_as("stayer", BUSY, range(0, 2))
    stand.store_as("stayer", QUIET, range(2, 5))
    wait_until("there are two pools", lambda: len(stand.prompts_in_pools()) == 2, PATIENCE)
    return stand.prompts_in_pools


@step("limit", "one zone writes twice the limit: whether its store is near the limit, and the prompts in the other", [True, 3])
def _(stand: ZonesStand) -> Any:
    stand.store_as("stayer", BUSY, range(10, 10 + 2 * FULL))
    stand.store_as("marker", BUSY, range(49, 50))
    wait_until("the writes have reached the store", lambda: stand.prompts_in_stores("marker")[0] == 1, PATIENCE)
    wait_until("the store is within its limit", lambda: stand.prompts_in_stores("stayer")[0] + 1 <= FULL, PATIENCE)
    busy, quiet = stand.prompts_in_stores("stayer")
    stand.remarks.append(f"{busy + 1} of {FULL} prompts")
    return [busy + 1 >= 0.7 * FULL, quiet]


@step("both", "another tenant stores the same prompts in both zones: its prompts in each store", [len(LEAVING)] * 2)
def _(stand: ZonesStand) -> Any:
    for server in stand.servers:
        stand.store_as("leaver", server, LEAVING)
    return lambda: stand.prompts_in_stores("leaver")


@step("purge", "that tenant is purged", {"status": "completed", "verified": True, "warnings": [], "unverified": []})
def _(stand: ZonesStand) -> Any:
    result = stand.purge("leaver")
    stand.remarks.append(f"{result.get('deleted_keys')} keys deleted, obstacles {result.get('obstacles')}")
    return {field: result.get(field) for field in ("status", "verified", "warnings", "unverified")}


@step("left", "its prompts in each store, its tokens that hit in each zone, and those of the other tenant", [[0, 0], [0, 0], CHUNKS * TOKENS])
def _(stand: ZonesStand) -> Any:
    hits = [stand.do("retrieve", server, *span(LEAVING[0]), "leaver") for server in stand.servers]
    stand.do("clear", QUIET)
    return [stand.prompts_in_stores("leaver"), hits, stand.do("retrieve", QUIET, *span(2), "stayer")]
