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
# The flags of the server and the options of RealServer, for each setup.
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
    rows = []
    for setup in SETUPS:
        rows += hits(leg, setup)
    return rows + misses(leg)


def hits(leg: Leg, setup: str) -> list[Row]:
    """Measures lookups of a stored prompt on a new server."""
    flags, options = SETUPS[setup]
    server = RealServer(leg.systems.package, leg.systems.home(), *flags, **options)
    server.attach(RANKS, names.HIT_TOKENS)
    server.do("store", 0, names.HIT_TOKENS, "")
    rows = time_lookups(leg, server, setup, names.HIT_TOKENS, want_found=names.HIT_TOKENS)
    end_all(patience=0)
    return rows


def start_p2p_server(leg: Leg) -> RealServer:
    flags = ["--p2p-advertise-url", f"{HOST}:{Ports().take()}", "--coordinator-heartbeat-interval", "1"]
    return RealServer(leg.systems.package, leg.systems.home(), *flags, disk=False)


def misses(leg: Leg) -> list[Row]:
    """Measures lookups of an unknown prompt. One real server plays all peers, because each would need a gigabyte."""
    leg.systems.package.add_p2p()
    server = start_p2p_server(leg)
    peer = start_p2p_server(leg)
    server.attach(RANKS, names.MISS_TOKENS)
    rows = []
    for peers in names.PEERS:
        server.connect_peers([peer.registration() | {"instance_id": f"peer-{i}"} for i in range(peers)])
        rows += time_lookups(leg, server, names.with_peers(peers), names.MISS_TOKENS, want_found=0)
    return rows


def time_lookups(leg: Leg, server: RealServer, setup: str, tokens: int, want_found: int) -> list[Row]:
    """Returns rows for the server's CPU time per lookup, including the reporting, and for the median latency."""
    def await_reports() -> None:
        # Misses cause no reports. They are measured with P2P, where NIXL keeps the server from ever being idle.
        if want_found:
            server.await_idle()

    server.do("time_lookup", 0, tokens)  # Warm up.
    await_reports()
    before = server.cpu_seconds()
    results = [server.do("time_lookup", 0, tokens) for _ in range(leg.part_of(LOOKUPS))]
    await_reports()
    found = {found_tokens for found_tokens, _ in results}
    if found != {want_found}:
        raise GaveUp(f"{setup}: lookups found {found} tokens, want {want_found}")

    cpu_ms = 1000 * (server.cpu_seconds() - before) / len(results)
    latency_ms = 1000 * statistics.median(seconds for _, seconds in results)
    print(f"  {setup}: {cpu_ms:.0f} ms of CPU time, and a median latency of {latency_ms:.0f} ms", flush=True)
    return [
        Row("C2", f"{setup}: {names.CPU}", "ms", ours=None, lmcache=cpu_ms),
        Row("C2", f"{setup}: {names.LATENCY}", "ms", ours=None, lmcache=latency_ms),
    ]


ALONE = {"server-costs": server_costs}
