"""Drains and purges while a relay is a minute behind. No result may be better than what the engines then hit.

In each scenario, a server replaces its prompts with as many others behind the backlog. Its key count therefore agrees with the
outdated index, and nothing but the missing reports reveals the change.
"""

from __future__ import annotations

from typing import Any

from processes import wait_until
from script import Script
from stand_backlog import BacklogStand
from stand_jobs import TIMEOUT_SECONDS, Server

STEPS = Script()
step = STEPS.step

OLD = range(0, 4)  # on both servers when a scenario begins
NEW = range(10, 14)
MARKER = 99  # events arrive in order, so a relay has caught up once the directory lists this prompt
TENANT = "alice"


@step("start", "two servers start behind their relays and find each other: their P2P peers", [["mp-1"], ["mp-0"]])
def _(stand: BacklogStand) -> Any:
    stand.start()
    return [server.status()["p2p_peers"] for server in (stand.small, stand.large)]


@step("late source", "mp-0 is drained while its own events are late: the prompts that are wrongly reported as saved", [])
def _(stand: BacklogStand) -> Any:
    reset(stand)
    with stand.backlog(stand.small):
        replace_prompts(stand, stand.small)
        return drain_and_check(stand, NEW)


@step("late peer", "mp-0 is drained after its peer has evicted the copies behind a backlog: the same", [])
def _(stand: BacklogStand) -> Any:
    reset(stand)
    with stand.backlog(stand.large):
        replace_prompts(stand, stand.large)
        return drain_and_check(stand, OLD)


@step("purge", "a tenant is purged whose chunks are in the backlog of idle mp-0, and again once that is gone",
      {"verified although chunks remain": False, "verified without the backlog": True, "left in the end": []})
def _(stand: BacklogStand) -> Any:
    server = stand.small
    reset(stand)
    with stand.backlog(server):
        replace_prompts(stand, server, TENANT)
        wrong = purge(stand) and bool(stand.hits(server, NEW, TENANT))
    stand.store(server, [MARKER])
    stand.wait_until_listed(server, [MARKER])
    return {
        "verified although chunks remain": wrong,
        "verified without the backlog": purge(stand),
        "left in the end": stand.hits(server, NEW, TENANT),
    }


def reset(stand: BacklogStand) -> None:
    """Leaves both servers with only the old prompts, a current index, and each other as peers."""
    for server in (stand.small, stand.large):
        stand.store(server, [MARKER])
        stand.wait_until_listed(server, [MARKER])
        stand.clear(server)
        stand.store(server, OLD)
        stand.wait_until_listed(server, OLD)
        stand.wait_for_peer(server)


def replace_prompts(stand: BacklogStand, server: Server, tenant: str = "") -> None:
    stand.empty_l1(server)
    stand.store_for(server, NEW, tenant)


def drain_and_check(stand: BacklogStand, prompts: range) -> list[int]:
    """Drains mp-0, which holds the prompts. Returns those that the result takes for saved although mp-1 lacks them."""
    source, peer = stand.small, stand.large
    path = f"/instances/{source.name}/drain"
    job = stand.wait_for_job(stand.request("POST", path, {"min_saved": 1})["event_id"], 2 * TIMEOUT_SECONDS)
    stand.empty_l1(source)  # The peer's engine would otherwise hit through P2P.
    saved = stand.hits(peer, prompts)
    stand.request("DELETE", path)
    stand.remarks.append(f"{job['status']}, saved_fraction {job['saved_fraction']}, "
                         f"unsaved {[skipped['reason'] for skipped in job.get('unsaved') or []]}; "
                         f"the peer has {len(saved)} of {len(prompts)} prompts")
    admitted = job["status"] != "done" and (job.get("index_incomplete") or job["saved_fraction"] <= len(saved) / len(prompts))
    return [] if admitted else [prompt for prompt in prompts if prompt not in saved]


def purge(stand: BacklogStand) -> bool:
    """Purges the tenant, and returns whether the purge is verified."""
    path = "/cache/purges/" + stand.request("POST", "/cache/purges", {"cache_salt": TENANT})["purge_id"]
    wait_until("the purge has finished", lambda: stand.request("GET", path)["status"] != "pending", TIMEOUT_SECONDS)
    result = stand.request("GET", path)
    stand.remarks.append(f"{result['status']}, {[finding['reason'] for finding in result['obstacles'] + result['warnings']]}")
    return bool(result["verified"])
