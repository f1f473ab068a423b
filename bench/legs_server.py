"""What event reporting and P2P cost a real MP server, whichever coordinator it uses."""

import statistics
from typing import Any

import document_server as names
from legs import Leg, Row
from legs_secured import note_if_busy
from processes import GaveUp, Ports, end_all
from real_server import HOST, RealServer

RANKS, LOOKUPS = 8, 20
REPORT = "--coordinator-event-reporting"
SETUPS: dict[str, tuple[list[str], dict[str, Any]]] = {
    names.SILENT: ([], {}),
    names.REPORTING: ([REPORT], {}),
    names.FREQUENT: ([REPORT, "--coordinator-event-flush-interval", "0.1"], {}),
    names.LARGE_CHUNKS: ([REPORT], {"chunk_size": 1024}),
}


def server_costs(leg: Leg) -> list[Row]:
    """Measures lookups with each setup of event reporting, and with more and more peers."""
    if not leg.systems.package:
        raise GaveUp("this benchmark needs LMCache, which make interop installs")
    note_if_busy(leg)
    return [row for setup in SETUPS for row in hits(leg, setup)] + misses(leg)


def hits(leg: Leg, setup: str) -> list[Row]:
    flags, options = SETUPS[setup]
    server = RealServer(leg.systems.package, leg.systems.home(), *flags, **options)
    server.attach(RANKS, names.HIT_TOKENS)
    server.do("store", 0, names.HIT_TOKENS, "")
    rows = time_lookups(leg, server, setup, names.HIT_TOKENS, want_found=names.HIT_TOKENS)
    end_all(patience=0)
    return rows


def misses(leg: Leg) -> list[Row]:
    """One real server plays all peers, because each needs a gigabyte of memory."""
    leg.systems.package.add_p2p()
    server, peer = (RealServer(leg.systems.package, leg.systems.home(), "--p2p-advertise-url", f"{HOST}:{Ports().take()}",
                               "--coordinator-heartbeat-interval", "1", disk=False) for _ in range(2))
    server.attach(RANKS, names.MISS_TOKENS)
    rows = []
    for peers in names.PEERS:
        server.connect_peers([peer.registration() | {"instance_id": f"peer-{i}"} for i in range(peers)])
        rows += time_lookups(leg, server, names.with_peers(peers), names.MISS_TOKENS, want_found=0)
    return rows


def time_lookups(leg: Leg, server: RealServer, setup: str, tokens: int, want_found: int) -> list[Row]:
    settle = server.await_idle if want_found else lambda: None  # Misses are not reported, and NIXL never rests.
    server.do("time_lookup", 0, tokens)  # Warm up.
    settle()
    before = server.cpu_seconds()
    found, seconds = zip(*(server.do("time_lookup", 0, tokens) for _ in range(leg.part_of(LOOKUPS))))
    settle()
    if set(found) != {want_found}:
        raise GaveUp(f"{setup}: lookups found {set(found)} tokens, want {want_found}")
    cpu, latency = 1000 * (server.cpu_seconds() - before) / len(seconds), 1000 * statistics.median(seconds)
    print(f"  {setup}: {cpu:.0f} ms of CPU time, and a median latency of {latency:.0f} ms", flush=True)
    return [Row("C2", f"{setup}: {names.CPU}", "ms", None, cpu), Row("C2", f"{setup}: {names.LATENCY}", "ms", None, latency)]


ALONE = {"server-costs": server_costs}
