"""Restarts of real MP servers by SIGTERM alone, and a crash, while the other servers serve lookups."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from mp_servers.fixture_jobs import TIMEOUT_SECONDS, Server
from mp_servers.fixture_restarts import LOOKUP_INTERVAL_SECONDS, RestartsFixture
from processes import wait_until
from script import Script

STEPS = Script()
step = STEPS.step

RESTARTS = int(os.environ.get("RESTARTS") or 10)
STALL_SECONDS = 3  # LMCache's timeout for a peer
HEARTBEAT_SECONDS = 5  # LMCache's default interval
MAX_HOLD_SECONDS = 7  # from SIGTERM until the server is no longer listed
MAX_RETURN_SECONDS = 10  # from the next registration until all peers have read from the server
MAX_HASTY_RETURN_SECONDS = 30  # the same, for restarts without a pause
MAX_CRASH_SECONDS = 13  # from SIGKILL until all peers have dropped the server
PAUSE_SECONDS = 15  # between the servers of the manual's rolling restart
NO_FAULTS = {"stalled lookups": 0, "P2P timeouts": 0, "slow deregistrations": [], "slow returns": []}


@step("start", "three servers start and read from each other", True)
def _(fixture: RestartsFixture) -> Any:
    fixture.start()
    for server in fixture.servers:
        wait_for_reads(fixture, server)
    return True


@step("restarts", f"{RESTARTS} restarts by SIGTERM, with the manual's pause", NO_FAULTS)
def _(fixture: RestartsFixture) -> Any:
    return restart_in_turn(fixture, RESTARTS, wait_for_steady_peers, MAX_RETURN_SECONDS)


@step("hasty-restarts", "three restarts without a pause, after which a server may be withdrawn once more", NO_FAULTS)
def _(fixture: RestartsFixture) -> Any:
    return restart_in_turn(fixture, 3, wait_for_peers, MAX_HASTY_RETURN_SECONDS)


def restart_in_turn(fixture: RestartsFixture, count: int, wait: Callable[[RestartsFixture, Server], object],
                    max_return_seconds: float) -> Any:
    """Restarts one server after another while its peers serve lookups. Calls wait before each restart."""
    # All lists hold durations in seconds.
    lookups: list[float] = []
    holds, stops = [], []  # from SIGTERM until the server is no longer listed, and until it has ended
    connections, returns = [], []  # from its registration until all peers use it, and until all have read from it
    for restart in range(count):
        i = restart % len(fixture.servers)
        server = fixture.servers[i]
        wait(fixture, server)
        with fixture.looking_up(fixture.others(server)) as seconds, ThreadPoolExecutor(1) as pool:
            held, stopped = stop(fixture, server)
            connected = pool.submit(wait_for_peers, fixture, server)  # A read also has to wait for the server's engine.
            fixture.launch(i)
            registered = fixture.listing(server)["registration_time"]
            wait_for_reads(fixture, fixture.servers[i])
            returns.append(time.time() - registered)
            connections.append(connected.result() - registered)
        lookups += seconds
        holds.append(held)
        stops.append(stopped)
    fixture.remarks.append(f"{len(lookups)} lookups, slowest {max(lookups):.2f} s; unlisted after {spread(holds)}, "
                           f"ended after {spread(stops)}; after the registration, connected in {spread(connections)}, "
                           f"readable in {spread(returns)}")
    return {
        "stalled lookups": sum(seconds >= STALL_SECONDS for seconds in lookups),
        "P2P timeouts": fixture.p2p_timeouts(),
        "slow deregistrations": [seconds for seconds in holds if seconds > MAX_HOLD_SECONDS],
        "slow returns": [seconds for seconds in returns if seconds > max_return_seconds],
    }


@step("events", "no event is lost, including those of the stores during each shutdown",
      {"files without a placement": 0, "missing batches": 0, "dropped events": 0})
def _(fixture: RestartsFixture) -> Any:
    def losses() -> dict[str, int]:
        ingest = fixture.get("/status")["ingest"]
        files = fixture.files()
        listed = fixture.get("/directory/keys?limit=1&tier=l2")["total"]
        return {
            "files without a placement": files - listed,
            "missing batches": ingest["batches_missing"],
            "dropped events": ingest["events_dropped"],
        }

    fixture.remarks.append(f"{fixture.files()} files")
    return losses


@step("crash", f"a server is killed just after a heartbeat: its peers drop it within {MAX_CRASH_SECONDS} s", True)
def _(fixture: RestartsFixture) -> Any:
    victim = fixture.servers[1]
    wait_for_steady_peers(fixture, victim)
    # Heartbeats follow the registration at LMCache's interval. The time just after one is the worst case.
    since_registration = time.time() - fixture.listing(victim)["registration_time"]
    since_heartbeat = since_registration % HEARTBEAT_SECONDS
    time.sleep(HEARTBEAT_SECONDS + 0.3 - since_heartbeat)
    with fixture.looking_up(fixture.others(victim)):
        fixture.send_signal(victim, signal.SIGKILL)
        killed = time.monotonic()
        wait_until(f"the peers have dropped {victim.name}", lambda: not users_of(fixture, victim), TIMEOUT_SECONDS)
        dropped = time.monotonic() - killed
    fixture.wait_for_exit(victim)
    fixture.launch(1)
    registered = fixture.listing(victim)["registration_time"]
    wait_for_reads(fixture, fixture.servers[1])
    fixture.remarks.append(f"dropped after {dropped:.1f} s, readable {time.time() - registered:.1f} s after the next registration")
    return dropped <= MAX_CRASH_SECONDS


@step("stop-all", "all servers get SIGTERM at once, and do not wait for each other", True)
def _(fixture: RestartsFixture) -> Any:
    began = time.monotonic()
    for server in fixture.servers:
        fixture.send_signal(server, signal.SIGTERM)
    wait_until("no server is listed", lambda: not fixture.get("/instances")["instances"], TIMEOUT_SECONDS)
    held = time.monotonic() - began
    fixture.remarks.append(f"unlisted after {held:.1f} s")
    return held < STALL_SECONDS


def stop(fixture: RestartsFixture, server: Server) -> tuple[float, float]:
    """Stops a server that stores a prompt meanwhile. Returns the seconds until it is no longer listed, and until it has ended."""
    fixture.store(server)
    fixture.send_signal(server, signal.SIGTERM)
    began = time.monotonic()
    fixture.store(server)
    wait_until(f"{server.name} is no longer listed", lambda: not fixture.listing(server), TIMEOUT_SECONDS)
    held = time.monotonic() - began
    fixture.wait_for_exit(server)
    return held, time.monotonic() - began


def users_of(fixture: RestartsFixture, server: Server) -> list[Server]:
    return [peer for peer in fixture.others(server) if server.name in peer.status()["p2p_peers"]]


def wait_for_peers(fixture: RestartsFixture, server: Server) -> float:
    """Waits until all other servers use a server as their peer, and returns that time."""
    wait_until(f"all peers use {server.name}", lambda: len(users_of(fixture, server)) == len(fixture.servers) - 1, TIMEOUT_SECONDS)
    return time.time()


def wait_for_steady_peers(fixture: RestartsFixture, server: Server) -> None:
    """Waits for the manual's pause, and for the second withdrawal that follows restarts without one."""
    def is_settled() -> bool:
        entries = fixture.get("/instances")["instances"]
        return all(entry["mq_port"] > 0 and time.time() - entry["registration_time"] > PAUSE_SECONDS for entry in entries)

    wait_until("all servers have been offered for a while", is_settled, TIMEOUT_SECONDS)
    wait_for_peers(fixture, server)


def wait_for_reads(fixture: RestartsFixture, holder: Server) -> None:
    """Stores a new prompt on a server, and waits until all others have read it over P2P."""
    prompt = fixture.store(holder)
    waiting = fixture.others(holder)

    def all_have_read() -> bool:
        nonlocal waiting
        time.sleep(LOOKUP_INTERVAL_SECONDS)
        waiting = [reader for reader in waiting if not fixture.hits(reader, prompt)]
        return not waiting

    wait_until(f"the peers read from {holder.name}", all_have_read, TIMEOUT_SECONDS)


def spread(seconds: list[float]) -> str:
    return f"{min(seconds):.1f} to {max(seconds):.1f} s (mean {sum(seconds) / len(seconds):.1f})"
