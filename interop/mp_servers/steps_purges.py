"""Purges are verified in a healthy fleet, and never while an engine can read one of the tenant's chunks."""

from __future__ import annotations

import glob
import time
from typing import Any

from mp_servers.fixture_jobs import TIMEOUT_SECONDS, l1_status, prompt_fields
from mp_servers.fixture_purges import PurgesFixture, ShortQueueServer, SilentServer
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

PURGES = 10
MAX_STALLS = 20
REPORT_SECONDS = 3  # longer than a server's flush interval
RANKS = 2
PROMPT_KEYS = 4 * RANKS  # A prompt has four chunks.
STORAGES = [f"mp-{n}/{tier}" for n in range(3) for tier in ("l1", "fs")]


@step("start", "three servers start with their agents: the P2P peers of each", [2, 2, 2])
def _(fixture: PurgesFixture) -> Any:
    fixture.start()
    return lambda: [len(server.status()["p2p_peers"]) for server in fixture.servers]


@step("healthy", "ten tenants are purged under other tenants' traffic, while one node is idle",
      {"verified": PURGES, "inspected everything": PURGES, "readable": 0})
def _(fixture: PurgesFixture) -> Any:
    verified = inspected = readable = 0
    began = time.monotonic()
    for number in range(PURGES):
        tenant = f"leaver-{number}"
        prompts = [next(fixture.prompts), next(fixture.prompts)]
        writer, reader = fixture.writer_and_reader(number)
        fixture.store_for(writer, prompts, tenant)
        if fixture.hits(reader, prompts, tenant) != prompts:
            raise RuntimeError("the peer cannot read the tenant's prompts")
        with fixture.traffic():
            result = fixture.purge(tenant)
        if result["verified"]:
            verified += 1
        if [entry["storage"] for entry in result["inspected"]] == STORAGES:
            inspected += 1
        readable += len(fixture.readable(prompts, tenant))
    fixture.remarks.append(f"{(time.monotonic() - began) / PURGES:.0f} s each, beside {fixture.requests} requests")
    return {"verified": verified, "inspected everything": inspected, "readable": readable}


@step("old-files", "another model is purged while idle mp-2 holds only chunks from old files, so it must load one to report",
      {"verified": True, "chunks loaded": 1})
def _(fixture: PurgesFixture) -> Any:
    idle = fixture.servers[2]
    read = next(fixture.prompts)  # mp-2's engine reads it from the old files.
    held = next(fixture.prompts)  # It stays in mp-2's L1.
    on_peer = next(fixture.prompts)  # The purge can make mp-2 load a chunk of it.

    # The old files come from a server that sends no events.
    silent = SilentServer(**vars(idle))
    fixture.replace(silent)
    fixture.store(idle, [read, held])
    wait_until("mp-2 has written its files",
               lambda: len(glob.glob(f"{silent.disk}/*.data")) == 2 * PROMPT_KEYS, TIMEOUT_SECONDS)

    fixture.replace(idle)
    if fixture.hits(idle, [read]) != [read]:  # A server that has never removed a key from L1 would need no probe.
        raise RuntimeError("mp-2 cannot read its old files")
    if not fixture.has_temporary_copies:
        fixture.empty_l1(idle)
    idle.http.request("POST", "/cache/prefetches", prompt_fields(held))
    # POST /directory/match would teach kvctrl the token IDs, so ask the server.
    wait_until("mp-2 has loaded the prompt",
               lambda: l1_status(idle)["total_object_count"] == PROMPT_KEYS, TIMEOUT_SECONDS)
    fixture.store(fixture.busy[0], [on_peer])
    time.sleep(REPORT_SECONDS)

    before = fixture.ranks_in_l1(idle)
    verified = fixture.purge_by("--model", "retired")["verified"]
    wait_until("the index has every key of mp-2",
               lambda: fixture.ranks_in_l1(idle).total() == l1_status(idle)["total_object_count"], TIMEOUT_SECONDS)
    loaded = fixture.ranks_in_l1(idle) - before
    # If a peer has evicted one rank of a chunk, the server loads the other but reports a miss, and the purge tries another chunk.
    return {"verified": verified, "chunks loaded": sum(ranks == RANKS for ranks in loaded.values())}


@step("overflow", "a tenant is purged after the event queue of mp-0 has overflowed, and again after the advised restart",
      {"marked incomplete": True, "verified": False, "readable": True, "verified after the restart": True,
       "readable after the restart": []})
def _(fixture: PurgesFixture) -> Any:
    server = fixture.busy[0]
    tenant = "alice"
    fixture.replace(ShortQueueServer(**vars(server)))
    prompts: list[int] = []

    def has_lost_store_events() -> bool:
        """Reports whether the queue has overflowed, and the server holds a prompt that the index lacks."""
        if not server.status()["kv_events"]["lost_markers"]:
            return False
        return any(fixture.is_unindexed(prompt, tenant) for prompt in fixture.hits(server, prompts, tenant))

    for _attempt in range(MAX_STALLS):
        prompts += fixture.store_while_stalled(server, tenant)
        time.sleep(REPORT_SECONDS)
        if has_lost_store_events():
            break
    else:
        raise RuntimeError("the server has not dropped the store events of any prompt")

    verified = fixture.purge(tenant)["verified"]
    stream = fixture.request("GET", "/status")["ingest"]["streams"][server.name]
    readable = fixture.readable(prompts, tenant)
    fixture.remarks.append(f"{len(readable)} of {len(prompts)} prompts were readable, with {stream['missing_batches']} missing batches")
    fixture.replace(server)
    return {
        "marked incomplete": stream["gap_detected"],
        "verified": verified,
        "readable": bool(readable),
        "verified after the restart": fixture.purge(tenant)["verified"],
        "readable after the restart": fixture.readable(prompts, tenant),
    }
