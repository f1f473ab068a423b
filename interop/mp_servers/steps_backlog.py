"""Drains and purges while a relay is a minute behind. No result may be better than what the engines then hit.

In each scenario, a server replaces its prompts with as many others behind the backlog. Its key count therefore agrees with the
outdated index, and nothing but the missing reports reveals the change.
"""

from __future__ import annotations

from typing import Any

from mp_servers.fixture_backlog import BacklogFixture
from mp_servers.fixture_jobs import TIMEOUT_SECONDS, Server
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

OLD = range(0, 4)  # on both servers when a scenario begins
NEW = range(10, 14)
MARKER = 99  # events arrive in order, so a relay has caught up once the directory lists this prompt
TENANT = "alice"


@step("start", "two servers start behind their relays and find each other: their P2P peers", [["mp-1"], ["mp-0"]])
def _(fixture: BacklogFixture) -> Any:
    fixture.start()
    return [server.status()["p2p_peers"] for server in (fixture.small, fixture.large)]


@step("late source", "mp-0 is drained while its own events are late: the prompts that are wrongly reported as saved", [])
def _(fixture: BacklogFixture) -> Any:
    reset(fixture)
    with fixture.backlog(fixture.small):
        replace_prompts(fixture, fixture.small)
        return drain_and_check(fixture, NEW)


@step("late peer", "mp-0 is drained after its peer has evicted the copies behind a backlog: the same", [])
def _(fixture: BacklogFixture) -> Any:
    reset(fixture)
    with fixture.backlog(fixture.large):
        replace_prompts(fixture, fixture.large)
        return drain_and_check(fixture, OLD)


@step("purge", "a tenant is purged whose chunks are in the backlog of idle mp-0, and again once that is gone",
      {"verified although chunks remain": False, "verified without the backlog": True, "left in the end": []})
def _(fixture: BacklogFixture) -> Any:
    server = fixture.small
    reset(fixture)
    with fixture.backlog(server):
        replace_prompts(fixture, server, TENANT)
        wrong = purge(fixture) and bool(fixture.hits(server, NEW, TENANT))
    fixture.store(server, [MARKER])
    fixture.wait_until_listed(server, [MARKER])
    return {
        "verified although chunks remain": wrong,
        "verified without the backlog": purge(fixture),
        "left in the end": fixture.hits(server, NEW, TENANT),
    }


def reset(fixture: BacklogFixture) -> None:
    """Leaves both servers with only the old prompts, a current index, and each other as peers."""
    for server in (fixture.small, fixture.large):
        fixture.store(server, [MARKER])
        fixture.wait_until_listed(server, [MARKER])
        fixture.clear(server)
        fixture.store(server, OLD)
        fixture.wait_until_listed(server, OLD)
        fixture.wait_for_peer(server)


def replace_prompts(fixture: BacklogFixture, server: Server, tenant: str = "") -> None:
    fixture.empty_l1(server)
    fixture.store_for(server, NEW, tenant)


def drain_and_check(fixture: BacklogFixture, prompts: range) -> list[int]:
    """Drains mp-0, which holds the prompts. Returns those that the result takes for saved although mp-1 lacks them."""
    source, peer = fixture.small, fixture.large
    path = f"/instances/{source.name}/drain"
    job_id = fixture.request("POST", path, {"min_saved": 1})["event_id"]
    job = fixture.wait_for_job(job_id, 2 * TIMEOUT_SECONDS)
    fixture.empty_l1(source)  # The peer's engine would otherwise hit through P2P.
    saved = fixture.hits(peer, prompts)
    fixture.request("DELETE", path)

    reasons = [skipped["reason"] for skipped in job.get("unsaved") or []]
    fixture.remarks.append(f"{job['status']}, saved_fraction {job['saved_fraction']}, unsaved {reasons}; "
                           f"the peer has {len(saved)} of {len(prompts)} prompts")
    # Prompts may be missing if the drain has failed, and either reports an incomplete index or does not overstate.
    is_honest = job.get("index_incomplete") or job["saved_fraction"] <= len(saved) / len(prompts)
    if job["status"] != "done" and is_honest:
        return []
    return [prompt for prompt in prompts if prompt not in saved]


def purge(fixture: BacklogFixture) -> bool:
    """Purges the tenant, and returns whether the purge is verified."""
    path = "/cache/purges/" + fixture.request("POST", "/cache/purges", {"cache_salt": TENANT})["purge_id"]
    wait_until("the purge has finished", lambda: fixture.request("GET", path)["status"] != "pending", TIMEOUT_SECONDS)
    result = fixture.request("GET", path)
    reasons = [finding["reason"] for finding in result["obstacles"] + result["warnings"]]
    fixture.remarks.append(f"{result['status']}, {reasons}")
    return bool(result["verified"])
