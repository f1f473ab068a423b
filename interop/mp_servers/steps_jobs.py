"""Moves, drains and warm-ups between real MP servers. Each scenario checks that engines hit what kvctrl reported as saved.

The servers have no L2, so a prompt that is in neither L1 is lost. To prove that a server holds a prompt itself, a step first
empties the other server, because an engine would otherwise hit through P2P.
"""

from __future__ import annotations

import itertools
import json
import time
from typing import Any

from mp_servers.fixture_jobs import TIMEOUT_SECONDS, JobsFixture, Server, l1_status
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

# How long requests wait between lookup and retrieve while a job runs. A job that trusts their temporary copies finishes sooner.
QUEUE_SECONDS = 10

MOVED_IDLE = 0  # no request reads this prompt during its move
MOVED_AFTER_REPORT = 1  # the directory lists the target's temporary copy when the move starts
MOVED_BEFORE_REPORT = 2  # the move starts right after the lookup, usually before the target reports its temporary copy
STOPPED = range(5, 9)
DRAINED = range(10, 18)
DRAINED_WHILE_READ = DRAINED[:4]
WORKING_SET = range(100, 140)  # larger than the small server's L1
HOTTEST = WORKING_SET[-4:]
MARKER = 199  # events arrive in order, so all earlier reads have been reported once the directory lists this prompt
NEW_PROMPTS = range(200, 232)
UNKNOWN_PROMPT = 300  # no server holds it, so each lookup asks the peer
LOOKUP_INTERVAL_SECONDS = 0.25
LOOKUPS_AFTER_STOP = 20
READ_ONCE = itertools.count(400)  # A server that keeps what it reads would not ask its peer for the same prompt again.


@step("start", "two servers start and find each other: their P2P peers", [["mp-1"], ["mp-0"]])
def _(fixture: JobsFixture) -> Any:
    fixture.start()
    return [server.status()["p2p_peers"] for server in (fixture.small, fixture.large)]


@step("move", "three moves, two of them while a request waits at the target: the prompts with a wrong result",
      {"bad reads": [], "lost": [], "reported as moved, but not on the target": [], "not moved although idle": []})
def _(fixture: JobsFixture) -> Any:
    source, target = fixture.small, fixture.large
    being_read = [MOVED_AFTER_REPORT, MOVED_BEFORE_REPORT]
    prompts = [MOVED_IDLE, *being_read]
    fixture.store(source, prompts)
    fixture.wait_until_listed(source, prompts)

    fixture.begin_reads(target, [MOVED_AFTER_REPORT])
    fixture.wait_until_listed(target, [MOVED_AFTER_REPORT])
    fixture.begin_reads(target, [MOVED_BEFORE_REPORT])
    check_kind_of_copies(fixture, target)
    job_ids = {prompt: fixture.start_move(source, target, prompt) for prompt in reversed(prompts)}
    fixture.let_jobs_run(job_ids.values(), QUEUE_SECONDS)
    read = fixture.finish_reads(target, being_read)
    statuses = {prompt: fixture.wait_for_job(job_ids[prompt])["status"] for prompt in prompts}
    fixture.remarks.append(f"status by prompt: {statuses}")

    moved = [prompt for prompt in prompts if statuses[prompt] == "done"]
    anywhere = fixture.hits(source, prompts)  # On the target, this read could leave the copy that the move owes.
    fixture.clear(source)
    on_target = fixture.hits(target, prompts)
    return {
        "bad reads": without(being_read, read),
        "lost": without(prompts, anywhere),
        "reported as moved, but not on the target": without(moved, on_target),
        "not moved although idle": [MOVED_IDLE] if MOVED_IDLE not in moved else [],
    }


@step("stop", "mp-0 is drained, and stopped as soon as kvctrl allows it, while mp-1 looks up an uncached prompt",
      {"peers of mp-1 at the stop": [], "P2P timeouts on mp-1": 0, "lost": []})
def _(fixture: JobsFixture) -> Any:
    drained, other = fixture.small, fixture.large
    fixture.store(drained, STOPPED)
    fixture.wait_until_listed(drained, STOPPED)
    earlier_timeouts = fixture.p2p_timeouts(other)
    lookup_seconds: list[float] = []

    def look_up() -> None:
        began = time.monotonic()
        fixture.hits(other, [UNKNOWN_PROMPT])
        lookup_seconds.append(time.monotonic() - began)
        time.sleep(LOOKUP_INTERVAL_SECONDS)

    job_id = fixture.start_job("drain", drained)

    def reached(field: str) -> dict[str, Any]:
        """Sends a lookup, and then returns the drain if it has the field."""
        look_up()
        job: dict[str, Any] = fixture.request("GET", f"/events/{job_id}")
        return job if job.get(field) else {}

    job = wait_until("the drain has finished", lambda: reached("finished_us"), TIMEOUT_SECONDS)
    if job["status"] != "done":
        raise RuntimeError(f"the drain has failed: {job}")
    finished = time.monotonic()
    wait_until(f"{drained.name} can be stopped", lambda: reached("can_stop"), TIMEOUT_SECONDS)
    waited = time.monotonic() - finished
    peers = other.status()["p2p_peers"]
    fixture.stop(drained)
    for _lookup in range(LOOKUPS_AFTER_STOP):
        look_up()
    after_stop = lookup_seconds[-LOOKUPS_AFTER_STOP:]
    fixture.remarks.append(f"can_stop {waited:.0f} s after the drain; slowest of {len(lookup_seconds)} lookups: "
                           f"{max(lookup_seconds):.2f} s, and {max(after_stop):.2f} s after the stop")
    result = {
        "peers of mp-1 at the stop": peers,
        "P2P timeouts on mp-1": fixture.p2p_timeouts(other) - earlier_timeouts,
        "lost": without(STOPPED, fixture.hits(other, STOPPED)),
    }
    fixture.start_again(drained)
    for server in (drained, other):
        fixture.wait_for_peer(server)
    return result


@step("drain", "mp-0 is drained while mp-1 reads half of its prompts over P2P, and is then killed: the result against mp-1's hits",
      {"status": "done", "bad reads": [], "saved fraction overstated by": 0, "lost although idle": []})
def _(fixture: JobsFixture) -> Any:
    source, target = fixture.small, fixture.large
    fixture.store(source, DRAINED)
    fixture.wait_until_listed(source, DRAINED)
    fixture.begin_reads(target, DRAINED_WHILE_READ)
    fixture.wait_until_listed(target, DRAINED_WHILE_READ)
    check_kind_of_copies(fixture, target)

    job_id = fixture.start_job("drain", source)
    fixture.let_jobs_run([job_id], QUEUE_SECONDS)
    read = fixture.finish_reads(target, DRAINED_WHILE_READ)
    job = fixture.wait_for_job(job_id)
    fixture.restart(source)

    hits = fixture.hits(target, DRAINED)
    reported = float(job["saved_fraction"])
    actual = len(hits) / len(DRAINED)
    fixture.remarks.append(f"{reported:.0%} reported as saved, {actual:.0%} hit, unsaved: {json.dumps(job['unsaved'])}")
    return {
        "status": job["status"],
        "bad reads": without(DRAINED_WHILE_READ, read),
        "saved fraction overstated by": round(max(reported - actual, 0), 3),
        "lost although idle": without(without(DRAINED, DRAINED_WHILE_READ), hits),
    }


@step("warm", "the restarted mp-0 is warmed up, and its engine stores new prompts until L1 evicts: the result against its hits",
      {"status": "done", "filled at least half": True, "copied bytes overstated by": 0, "evicted by the first stores": [],
       "hottest prompts missed": [], "listed, but missed": []})
def _(fixture: JobsFixture) -> Any:
    source, target = fixture.large, fixture.small
    fixture.clear(source)
    fixture.store(source, WORKING_SET)
    fixture.wait_until_listed(source, WORKING_SET)
    for _ in range(3):  # makes these prompts both the most often and the most recently used
        fixture.hits(source, HOTTEST)
    fixture.store(source, [MARKER])
    fixture.wait_until_listed(source, [MARKER])

    job = fixture.wait_for_job(fixture.start_job("warm", target))
    held_bytes = l1_status(target)["memory_used_bytes"]
    warmed = fixture.listed(target, WORKING_SET)
    fixture.clear(source)

    # A tenth of L1 must fit without an eviction. No engine reads the warmed prompts yet, because a read changes the LRU order.
    new_prompts = iter(NEW_PROMPTS)
    fixture.store(target, [next(new_prompts) for _ in range(target.capacity // 10)])
    wait_for_eviction(fixture, target)
    after_first_stores = fixture.listed(target, WORKING_SET)

    # Crossing the watermark evicts a fifth of L1, least recently used first. The hottest prompts must not be among them.
    while not above_watermark(target) and fixture.listed(target, WORKING_SET) == warmed:
        fixture.store(target, [next(new_prompts)])
    wait_for_eviction(fixture, target)
    listed = fixture.listed(target, WORKING_SET)
    hits = fixture.hits(target, WORKING_SET)
    fixture.remarks.append(f"{len(warmed)} prompts warmed, {len(hits)} hit after the eviction")
    return {
        "status": job["status"],
        "filled at least half": len(warmed) >= target.capacity // 2,
        "copied bytes overstated by": max(job["copied_bytes"] - held_bytes, 0),
        "evicted by the first stores": without(warmed, after_first_stores),
        "hottest prompts missed": without(HOTTEST, hits),
        "listed, but missed": without(listed, hits),
    }


@step("crash", "mp-0 is killed while mp-1 looks up an uncached prompt, and stays down",
      {"listed with an unusable address": True, "peers of mp-1": []})
def _(fixture: JobsFixture) -> Any:
    victim, peer = fixture.small, fixture.large
    wait_for_reads(fixture, peer, victim)
    earlier_timeouts = fixture.p2p_timeouts(peer)
    earlier_rejections = fixture.rejected_ports(peer)
    fixture.kill(victim)
    killed = time.monotonic()
    with fixture.looking_up(peer, UNKNOWN_PROMPT) as lookup_seconds:
        listing = wait_until(f"{victim.name} is withdrawn", lambda: fixture.withdrawn_listing(victim), TIMEOUT_SECONDS)
        withdrawn = time.monotonic() - killed
        wait_until(f"{peer.name} has dropped {victim.name}", lambda: not peer.status()["p2p_peers"], TIMEOUT_SECONDS)
        dropped = time.monotonic() - killed
        # Only a changed entry makes LMCache try to connect. If the server had merely been missed four times, there would be no attempt.
        wait_until(f"{peer.name} has rejected the port", lambda: fixture.rejected_ports(peer) > earlier_rejections, TIMEOUT_SECONDS)
    timeouts = fixture.p2p_timeouts(peer) - earlier_timeouts
    fixture.remarks.append(f"withdrawn after {withdrawn:.1f} s, dropped after {dropped:.1f} s; "
                           f"{timeouts} timeouts, slowest lookup {max(lookup_seconds):.1f} s")
    is_unusable = listing["mq_port"] == -1 or listing["ip"] == "[127.0.0.1"  # for ZeroMQ, and for gRPC
    return {"listed with an unusable address": is_unusable, "peers of mp-1": peer.status()["p2p_peers"]}


@step("restart", "mp-0 returns, and is then killed and restarted at once: the servers read from each other after both", True)
def _(fixture: JobsFixture) -> Any:
    victim, peer = fixture.small, fixture.large
    for name, restart in ("late", fixture.start_again), ("immediate", fixture.restart):
        restart(victim)
        registered = fixture.listing(victim)["registration_time"]
        wait_for_reads(fixture, peer, victim)
        fixture.remarks.append(f"{name} restart: readable {time.time() - registered:.1f} s after the registration")
        wait_for_reads(fixture, victim, peer)
    return True


def wait_for_reads(fixture: JobsFixture, reader: Server, holder: Server) -> None:
    """Waits until one server reads a new prompt from the other over P2P."""
    prompt = next(READ_ONCE)
    fixture.store(holder, [prompt])

    def reads() -> list[int]:
        time.sleep(LOOKUP_INTERVAL_SECONDS)
        return fixture.hits(reader, [prompt])

    wait_until(f"{reader.name} reads from {holder.name}", reads, TIMEOUT_SECONDS)


def without(prompts: range | list[int], excluded: range | list[int]) -> list[int]:
    return [prompt for prompt in prompts if prompt not in excluded]


def check_kind_of_copies(fixture: JobsFixture, server: Server) -> None:
    """Fails if the copies of the waiting requests are not of the kind that the scenario is meant to test."""
    count = l1_status(server)["temporary_count"]
    if (count > 0) != fixture.has_temporary_copies:
        raise RuntimeError(f"{server.name} holds {count} temporary copies while requests wait")


def above_watermark(server: Server) -> bool:
    storage = server.status()["storage_manager"]
    return bool(storage["l1_manager"]["memory_usage_ratio"] >= storage["l1_eviction_controller"]["trigger_watermark"])


def wait_for_eviction(fixture: JobsFixture, server: Server) -> None:
    """Waits until the server's L1 is below its watermark and the directory lists as many keys as the server holds."""
    def has_settled() -> bool:
        return not above_watermark(server) and fixture.listed_keys(server) == l1_status(server)["total_object_count"]

    wait_until(f"{server.name} is below its eviction watermark and has reported all changes", has_settled, TIMEOUT_SECONDS)
