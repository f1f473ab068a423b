"""The script for the MP coordinator. It must index, evict, delete and load what the MP servers hold, whichever replica dies.

A prompt is a range of token IDs, given by its start and end, and a chunk has 256 tokens. An engine's command returns the number
of tokens that it has stored or read. fixture.holders counts a prompt's keys by server and tier.
"""

from typing import Any

from mp_servers.fixture_coordinator import CoordinatorFixture
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

KEYS = 8  # the keys of a prompt of 1024 tokens: 4 chunks, each with a key for either of the engine's two workers
MIB = 1 / 1024  # One MiB in GiB, the unit of quotas. A chunk has 1/8 MiB.

# The prompts. An engine's command takes the tenant after the prompt, and "" is the default tenant.
FIRST_OF_MP0 = 0, 1024
FIRST_OF_MP1 = 5000, 6024
LEASED = 10_000, 10_512
DRAINED = 3_000_000, 3_001_024


@step("engine", "kill -9 of the leader; at that moment mp-0's first engine asks for its chunk size", 256)
def engine_starts_during_failover(fixture: CoordinatorFixture) -> Any:
    fixture.start()
    return fixture.coordinator.without_leader(lambda: fixture.servers[0].do("attach"))


@step("no-quorum", "kill -9 of two replicas; mp-1's first engine asks, and stores a prompt; then they return", [256, 1024])
def engine_starts_without_quorum(fixture: CoordinatorFixture) -> Any:
    def attach_and_store() -> list[int]:
        chunk_size = fixture.servers[1].do("attach")
        stored_tokens = fixture.servers[1].do("store", *FIRST_OF_MP1, "")
        return [chunk_size, stored_tokens]

    return fixture.coordinator.without_quorum(attach_and_store)


@step("list", "the servers that are listed", ["mp-0", "mp-1"])
def servers_are_listed(fixture: CoordinatorFixture) -> Any:
    return lambda: sorted(fixture.registrations())


@step("no-quorum-store", "how many keys of that prompt are where", {"mp-1 l1": KEYS, "mp-1 l2": KEYS})
def keys_stored_without_quorum_are_indexed(fixture: CoordinatorFixture) -> Any:
    return lambda: fixture.holders(*FIRST_OF_MP1)


@step("store", "mp-0 stores another one", {"mp-0 l1": KEYS, "mp-0 l2": KEYS})
def server_stores_prompt(fixture: CoordinatorFixture) -> Any:
    fixture.servers[0].do("store", *FIRST_OF_MP0, "")
    return lambda: fixture.holders(*FIRST_OF_MP0)


@step("p2p-peers", "the servers from which each one can read", [["mp-1"], ["mp-0"]])
def servers_find_their_peers(fixture: CoordinatorFixture) -> Any:
    return lambda: [server.peers() for server in fixture.servers]


@step("p2p", "mp-1 is asked for the prompt of mp-0, and gives its engine the right content", 1024)
def server_reads_from_peer(fixture: CoordinatorFixture) -> Any:
    tokens = fixture.servers[1].do("retrieve", *FIRST_OF_MP0, "")
    if fixture.release.keeps_loads:
        wait_until("mp-1's copy is listed", lambda: fixture.holders(*FIRST_OF_MP0).get("mp-1 l1") == KEYS, 15)
        fixture.servers[1].do("clear")  # The moves below need a target without the prompt.
    return tokens


@step("clear", "mp-0's L1 is cleared", {"mp-0 l2": KEYS})
def l1_is_cleared(fixture: CoordinatorFixture) -> Any:
    fixture.servers[0].do("clear")
    return lambda: fixture.holders(*FIRST_OF_MP0)


@step("prefetch", "mp-0 is to load the prompt", {"instance_id": "mp-0", "chunks": 4, "status": "submitted"})
def prefetch_is_submitted(fixture: CoordinatorFixture) -> Any:
    return fixture.prefetch("mp-0", *FIRST_OF_MP0)


@step("prefetched", "it is in L1 again", {"mp-0 l1": KEYS, "mp-0 l2": KEYS})
def prefetch_fills_l1(fixture: CoordinatorFixture) -> Any:
    return lambda: fixture.holders(*FIRST_OF_MP0)


@step("p2p-move", "the prompt moves from mp-0's memory to that of mp-1", {"mp-0 l2": KEYS, "mp-1 l1": KEYS})
def prompt_moves(fixture: CoordinatorFixture) -> Any:
    fixture.move("mp-0", "mp-1", *FIRST_OF_MP0)
    fixture.remarks.append(fixture.wait_for_move())
    return lambda: fixture.holders(*FIRST_OF_MP0)


@step("p2p-move-back", "the prompt moves back, and the leader is killed meanwhile: the move's status, and where the keys are",
      ["completed", {"mp-0 l1": KEYS, "mp-0 l2": KEYS}])
def move_survives_failover(fixture: CoordinatorFixture) -> Any:
    fixture.move("mp-1", "mp-0", *FIRST_OF_MP0)
    fixture.coordinator.without_leader(lambda: None)
    status = fixture.wait_for_move()
    if status != "completed":
        return status
    return lambda: [status, fixture.holders(*FIRST_OF_MP0)]


@step("p2p-copy", "the prompt is copied to mp-1, which then clears its memory: the copy's status, and where the keys are",
      ["completed", {"mp-0 l1": KEYS, "mp-0 l2": KEYS}])
def prompt_is_copied(fixture: CoordinatorFixture) -> Any:
    fixture.move("mp-0", "mp-1", *FIRST_OF_MP0, keep_source=True)
    status = fixture.wait_for_move()
    fixture.servers[1].do("clear")
    if status != "completed":
        return status
    return lambda: [status, fixture.holders(*FIRST_OF_MP0)]


@step("query", "`lmcache query coordinator` with every --api: what it says about the prefetch",
      {"status": "completed", "found_keys": KEYS, "total_keys": KEYS})
def lmcache_cli_queries(fixture: CoordinatorFixture) -> Any:
    return fixture.query()


@step("pin", "the first chunk is pinned", {"requested": 1, "affected": 2, "status": "pinned"})
def chunk_is_pinned(fixture: CoordinatorFixture) -> Any:
    answer = fixture.tell("POST", "/cache/pins", fixture.prompt(0, 256))
    return {field: answer.get(field) for field in ("requested", "affected", "status")}  # kvctrl adds further fields


# The three chunks that are not pinned have 12 placements: one for each worker in each tier. The pinned chunk has 2 keys.
@step("delete", "the prompt is deleted at mp-0",
      {"instance_id": "mp-0", "requested": 4, "affected": 12, "skipped": 2, "status": "deleted"})
def prompt_is_deleted(fixture: CoordinatorFixture) -> Any:
    return fixture.tell("POST", "/cache/delete", {"instance_id": "mp-0", **fixture.prompt(*FIRST_OF_MP0)})


@step("deleted", "only the pinned chunk is left", {"mp-0 l1": 2, "mp-0 l2": 2})
def pinned_chunk_remains(fixture: CoordinatorFixture) -> Any:
    return lambda: fixture.holders(*FIRST_OF_MP0)


@step("quota", "alice has 2 MiB, and her first chunk is pinned; kill -9 of the leader; she may use 1 MiB",
      {"set": "ok", "within": True, "pinned": 2})
def quota_survives_failover(fixture: CoordinatorFixture) -> Any:
    fixture.tell("POST", "/cache/pins", fixture.prompt(0, 256, "alice"))
    fixture.servers[1].do("store", 0, 4096, "alice")
    answer = fixture.coordinator.without_leader(lambda: fixture.tell("PUT", "/quota/alice", {"limit_gb": MIB}))

    def observe() -> dict[str, Any]:
        usage_gb = fixture.ask("GET", "/quota/alice").get("usage_gb", 0)
        pinned_keys = fixture.holders(0, 256, "alice").get("mp-1 l2", 0)
        return {"set": answer.get("status"), "within": 0 < usage_gb < MIB, "pinned": pinned_keys}

    return observe


@step("lease", "alice leases a prompt, and stores more than she may use, while bob fills mp-1's memory: how much of it she hits", 512)
def lease_protects_prompt(fixture: CoordinatorFixture) -> Any:
    mp1 = fixture.servers[1]
    mp1.do("store", *LEASED, "alice")
    wait_until("her prompt is known", lambda: fixture.holders(*LEASED, "alice").get("mp-1 l2") == KEYS / 2, 15)
    lease = fixture.tell("POST", "/cache/pins", {**fixture.prompt(*LEASED, "alice"), "ttl_seconds": 600})
    fixture.remarks.append(str(lease))
    mp1.do("store", 20_000, 24_096, "alice")  # 2 MiB, which is twice her quota
    for start in range(7_000_000, 7_500_000, 4096):  # prompts of 2 MiB, about twice the size of L1 in total
        mp1.do("store", start, start + 4096, "bob")
    wait_until("it has left the memory", lambda: "mp-1 l1" not in fixture.holders(*LEASED, "alice"), 15)
    mp1.do("clear")  # A server cannot load from L2 while its L1 is full, and it evicts only once a second.
    return mp1.do("retrieve", *LEASED, "alice")


def admitted(answer: Any) -> bool:
    """Accepts an audit in which only mp-1 has differences, and GET /status reports a gap for it.

    mp-0 has a relay, so it must lose no event. mp-1 may lose those that a killed replica had not yet forwarded.
    """
    return all(where.startswith("mp-1") and wrong["said"] for where, wrong in answer.items())


admitted.text = "{}, or what GET /status says is missing of mp-1"  # type: ignore[attr-defined]


@step("busy", "both store for 12 s; kill -9 of the leader, and then of a follower: where the directory is wrong", admitted)
def directory_survives_failovers_under_load(fixture: CoordinatorFixture) -> Any:
    for i, server in enumerate(fixture.servers):
        first_token = (i + 1) * 1_000_000
        server.tell("traffic", first_token, 12, 0.1)  # for 12 s, with 0.1 s between prompts
    fixture.coordinator.hurt()
    fixture.remarks.append(f"{sum(server.answer() for server in fixture.servers)} prompts")
    return fixture.audit()


@step("registrations", "both servers are still registered as at the beginning", True)
def registrations_are_unchanged(fixture: CoordinatorFixture) -> Any:
    return fixture.registrations() == fixture.first


@step("drain", "mp-0 stores, is drained meanwhile, and killed (-9): how much of its first prompt mp-1's engine hits", 1024)
def drain_saves_prompt(fixture: CoordinatorFixture) -> Any:
    mp0, mp1 = fixture.servers
    mp0.do("store", *DRAINED, "")
    mp0.tell("traffic", 4_000_000, 5, 0.2)  # for 5 s, with 0.2 s between prompts
    fixture.drain("mp-0")
    fixture.remarks.append(f"{mp0.answer()} prompts")
    mp0.kill()
    return mp1.do("retrieve", *DRAINED, "")


@step("server", "After SIGTERM to mp-1, no server is listed and only L2 remains", [[], ["l2"]])
def last_server_stops(fixture: CoordinatorFixture) -> Any:
    fixture.servers[1].terminate()
    return lambda: [list(fixture.registrations()), fixture.tiers()]


@step("replay", "`lmcache trace replay-events` with what both have reported, into new coordinators: what GET answers differently", {})
def replayed_events_match(fixture: CoordinatorFixture) -> Any:
    return fixture.replay()
