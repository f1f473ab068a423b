"""Benchmarks of cache events that carry token IDs: throughput (C1, C2), and the latency of POST /query under that load (R2).

Every chunk has 256 token IDs and a correctly chained hash. A result counts only if every replica kept all token IDs.
"""

import time
from typing import Any

from coordinators import Coordinators, CoordinatorSystem
from document import INGEST_RATES, achieved_rate_row_name, ingest_row_name, query_row_name
from legs import Leg, Row
from processes import GaveUp

SERVERS, CHUNKS_PER_REQUEST = 64, 100
LOAD = {"servers": SERVERS, "entries": 2 * CHUNKS_PER_REQUEST, "token_ids": 256}  # each chunk is stored in L1 and in L2
TARGET_RATIOS = {1: 25, 3: 12}  # number of replicas -> multiple of LMCache's throughput
LMCACHE_DEFAULT_CHECKPOINT_INTERVAL = 60
MAX_QUERY_P99_MS = 5


def mp_reports(leg: Leg) -> list[Row]:
    """Measures the event throughput of LMCache's coordinator, one replica and three replicas, each alone on the machine."""
    coordinators = Coordinators(leg.systems)
    rows = []
    for ranks in (1, 8):
        flags = {**LOAD, "ranks": ranks, "duration": f"{leg.part_of(10)}s"}
        baseline = None
        if leg.systems.package:
            with coordinators.lmcache(LMCACHE_DEFAULT_CHECKPOINT_INTERVAL) as system:
                baseline, _ = measure_throughput(system, flags)
        for replicas, target_ratio in TARGET_RATIOS.items():
            with coordinators.replicas(replicas) as system:
                rate, chunks = measure_throughput(system, flags)
                verify_token_ids_kept(system, chunks)
            target = "C1" if replicas == 1 else "C2"
            rows.append(Row.times(target, ingest_row_name(replicas, ranks), "/s", rate, baseline, target_ratio))
        leg.commands += system.commands
    leg.notes.append("Every replica had the token IDs and the parent of every chunk after each run.")
    return rows


def mp_query(leg: Leg) -> list[Row]:
    """Measures the p99 latency of POST /query on one replica at each ingest rate."""
    return [row for rate in INGEST_RATES for row in measure_query_latency(leg, rate)]


def measure_query_latency(leg: Leg, offered_rate: int) -> list[Row]:
    """Returns the p99 latency while offered_rate new chunks per second are sent, and the rate that the replica accepted."""
    query_seconds = leg.part_of(15)
    with Coordinators(leg.systems).replicas(1) as system:
        # The ingest load outlasts the queries, which first store their own prompts.
        ingest = system.start_load("mp-events", **LOAD, ranks=1, rate=offered_rate / SERVERS / CHUNKS_PER_REQUEST,
                                   duration=f"{query_seconds + 5}s")
        time.sleep(1)
        queries = system.load("mp-lookup", query=True, ranks=1, rate=500, tokens=8192, duration=f"{query_seconds}s")[0]
        overlapped = ingest.running()
        ingested = ingest.figures()
        verify_token_ids_kept(system, ingested["chunks"])
    leg.commands += system.commands
    if not overlapped:
        raise GaveUp("the ingest load ended before the queries did; run the benchmark on an idle machine")
    achieved_rate = ingested["chunks"] / ingested["seconds"]
    rate_reached = achieved_rate >= 0.98 * offered_rate
    p99_ms = queries["p99_ms"]
    return [Row("R2", query_row_name(offered_rate), "ms", p99_ms, None, f"at most {MAX_QUERY_P99_MS}",
                rate_reached and p99_ms <= MAX_QUERY_P99_MS),
            Row("R2", achieved_rate_row_name(offered_rate), "/s", achieved_rate, None, f"{offered_rate:,}", rate_reached)]


def measure_throughput(system: CoordinatorSystem, flags: dict[str, Any]) -> tuple[float, int]:
    """Returns the events per second, timed until every replica has applied all events, and the number of chunks."""
    sent = system.load("mp-events", **flags)
    start = time.monotonic()
    catch_up = 0.0
    for replica in system.controllers:
        while replica.endpoint.request("GET", "/directory/stats")[1]["num_placements"] < sent["placements"]:
            time.sleep(0.02)
            catch_up = time.monotonic() - start
            if catch_up > 120:
                raise GaveUp(f"{replica.name} has not applied all {sent['placements']} events after 120 s")
    return sent["placements"] / (sent["seconds"] + catch_up), sent["chunks"]


def verify_token_ids_kept(system: CoordinatorSystem, chunks: int) -> None:
    """Raises GaveUp unless every replica has the token IDs and the parent of the given number of chunks."""
    deadline = time.monotonic() + 150  # a replica recounts its coverage at least every two minutes
    for replica in system.controllers:
        store = status(replica)["prefix_store"]
        while store["with_parent"] < chunks:
            has_lost_tokens = store["stored_chunks"] < chunks <= store["cached_chunks"]
            if has_lost_tokens or time.monotonic() > deadline:
                raise GaveUp(f"{system.name}: {replica.name} did not keep the token IDs of all {chunks} chunks: {store}")
            time.sleep(0.5)
            store = status(replica)["prefix_store"]
        if store["rejected_chunks"]:  # fetching them from a peer afterwards is work that was not timed
            raise GaveUp(f"{system.name}: {replica.name} rejected token IDs during the run: {store}")
        print(f"    {replica.name} kept the token IDs and parents of all {chunks} chunks", flush=True)


def status(replica: Any) -> Any:
    return replica.endpoint.request("GET", "/admin/status")[1]


LEGS = {"mp-reports": mp_reports, "mp-query": mp_query}
