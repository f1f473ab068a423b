"""The scripts for two zones: the limit holds, and a purge ends verified with nothing left."""

from __future__ import annotations

from typing import Any

from mp_servers.fixture_adapters import CHUNKS, PATIENCE, TOKENS, span
from mp_servers.fixture_zones import LIMIT, PROMPT_BYTES, ZonesFixture
from processes import wait_until
from script import Script

FULL = LIMIT // PROMPT_BYTES  # the limit, in prompts
BUSY, QUIET = "mp-0", "mp-1"
# There are three tenants. "stayer" fills the stores, and "leaver" is purged. "marker" stores one prompt after all others, which
# shows when the writes have arrived.
LEAVING = range(50, 52)  # the prompts of "leaver"
MARKER = 49  # the prompt of "marker"


def script(stores: int, pools: list[int], problems: list[str]) -> Script:
    """Returns the script for one layout.

    stores is the number of real stores. pools and problems are what kvctrl must report after one zone has stored two
    prompts and the other three: the number of prompts in each pool, and the codes of the pools' problems.
    """
    steps = Script()
    step = steps.step

    @step("start", "an MP server and its agent start in each zone", [TOKENS, TOKENS])
    def _(fixture: ZonesFixture) -> Any:
        return fixture.start()

    @step("pools", "the zones store two and three prompts: the prompts in each pool, and the pools' problems", [pools, problems])
    def _(fixture: ZonesFixture) -> Any:
        # Until both agents have reported their store, a scan would add the other server's files to its own pool.
        wait_until("the agents have identified the stores", lambda: fixture.pool_problems() == problems, PATIENCE)
        fixture.store_as("stayer", BUSY, range(0, 2))
        fixture.store_as("stayer", QUIET, range(2, 5))
        wait_until("the pools are formed", lambda: fixture.prompts_in_pools() == pools and fixture.pool_problems() == problems, PATIENCE)
        return lambda: [fixture.prompts_in_pools(), fixture.pool_problems()]

    # A limit applies to a pool, so the quiet zone keeps its prompts unless it is in the busy zone's pool.
    spared = 3 if len(pools) == 2 else 0

    @step("limit", "one zone writes twice the limit: whether its pool is near the limit on disk, and the prompts in other pools",
          [True, spared])
    def _(fixture: ZonesFixture) -> Any:
        def on_disk() -> float:
            """Returns the number of stored prompts that belong to the busy zone's pool."""
            return sum(fixture.prompts_in_stores("stayer") + fixture.prompts_in_stores("marker")) - spared

        def in_other_pools() -> float:
            ascending = fixture.prompts_in_pools()
            return sum(ascending[:-1])  # The largest pool is that of the busy zone.

        fixture.store_as("stayer", BUSY, range(10, 10 + 2 * FULL))
        fixture.store_as("marker", BUSY, range(MARKER, MARKER + 1))
        wait_until("the writes have reached the store", lambda: fixture.prompts_in_stores("marker")[0] == 1, PATIENCE)
        wait_until("the store is within its limit", lambda: on_disk() <= FULL, PATIENCE)
        fixture.remarks.append(f"{on_disk()} of {FULL} prompts")
        return lambda: [on_disk() >= 0.7 * FULL, in_other_pools()]

    @step("both", "another tenant stores the same prompts in both zones: its prompts in each store", [len(LEAVING)] * stores)
    def _(fixture: ZonesFixture) -> Any:
        for server in fixture.servers:
            fixture.store_as("leaver", server, LEAVING)
        return lambda: fixture.prompts_in_stores("leaver")

    @step("purge", "that tenant is purged", {"status": "completed", "verified": True, "warnings": [], "unverified": []})
    def _(fixture: ZonesFixture) -> Any:
        result = fixture.purge("leaver")
        fixture.remarks.append(f"{result.get('deleted_keys')} keys deleted, obstacles {result.get('obstacles')}")
        return {field: result.get(field) for field in ("status", "verified", "warnings", "unverified")}

    @step("left", "its prompts in each store, its tokens that hit in each zone, and those of another tenant",
          [[0] * stores, [0, 0], CHUNKS * TOKENS])
    def _(fixture: ZonesFixture) -> Any:
        hits = [fixture.do("retrieve", server, *span(LEAVING[0]), "leaver") for server in fixture.servers]
        fixture.do("clear", BUSY)  # The other tenant's prompt must come from the store.
        left = fixture.prompts_in_stores("leaver")
        marker_hit = fixture.do("retrieve", BUSY, *span(MARKER), "marker")
        return [left, hits, marker_hit]

    return steps


SCRIPTS = {
    "zones-fs": script(stores=2, pools=[2, 3], problems=[]),
    "zones-s3": script(stores=2, pools=[2, 3], problems=[]),
    "zones-shared": script(stores=1, pools=[5], problems=[]),
    "zones-undeclared": script(stores=1, pools=[2, 3], problems=["pool_shared_undeclared"]),
}
