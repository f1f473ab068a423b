"""Test fixture for the results of drains: three real MP servers with P2P, a full L1 and a full disk each."""

from __future__ import annotations

import itertools
import json
import os
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from controllers import Endpoint
from mp_servers.fixture_coordinator import Coordinator, url
from mp_servers.fixture_jobs import CHUNK_KIB, PROMPT_BYTES, TIMEOUT_SECONDS, JobsFixture, Server, l1_status
from processes import Ports, wait_until
from release import Release

KEY_BYTES = CHUNK_KIB * 1024
L1_PROMPTS = 24
DISK_LIMIT_BYTES = 32 * PROMPT_BYTES
SYSTEM_PROMPT = (1_000_000, 1_000_256)  # one chunk, with which every prompt begins
QUESTION_TOKENS = 768
REQUEST_INTERVAL_SECONDS = 0.5
QUIET_SECONDS = 3  # longer than a server's flush interval and a round of eviction

Key = tuple[str, int]  # chunk hash and rank


@dataclass(frozen=True)
class DiskServer(Server):
    disk: str

    def arguments(self, coordinator_url: str) -> list[str]:
        return [*super().arguments(coordinator_url), "--l2-adapter", json.dumps({"type": "fs", "base_path": self.disk})]


@dataclass(frozen=True)
class Contents:
    """The permanent keys that one server really holds, and those of the other servers."""

    l1: set[Key]
    disk: set[Key]
    other_l1s: list[set[Key]]
    other_disks: set[Key]

    def without_copy(self, keys: set[Key]) -> set[Key]:
        """Returns the keys of which the other servers have no copy.

        LRU evicts single ranks, so another L1 counts only if it has every rank of the chunk that is not on a disk.
        """
        missing: set[Key] = set()
        for chunk in by_chunk(keys - self.other_disks):
            if not any(chunk <= l1 for l1 in self.other_l1s):
                missing |= chunk
        return missing

    def lost_by_stopping(self, restart: bool) -> set[Key]:
        """Returns the keys that the fleet would lose with this server. A server that restarts keeps its disk."""
        lost: set[Key] = set()
        for chunk in by_chunk(self.without_copy(self.l1 | self.disk)):
            survives = restart and chunk <= self.disk
            if not survives:
                lost |= chunk
        return lost


def by_chunk(keys: set[Key]) -> list[set[Key]]:
    """Groups the keys by their chunk hash."""
    chunks: dict[str, set[Key]] = {}
    for key in keys:
        chunks.setdefault(key[0], set()).add(key)
    return list(chunks.values())


class DrainsFixture(JobsFixture):
    """Runs the processes of steps_drains.py."""

    def __init__(self, binary: str, release: Release, ports: Ports, run_dir: str) -> None:
        flags = ["--l2-limit", str(DISK_LIMIT_BYTES), "--eviction-check-interval", "1"]
        super().__init__(Coordinator(binary, None, Endpoint.take(ports), run_dir, more=flags), release, ports)
        self.servers = tuple(
            DiskServer(f"mp-{n}", L1_PROMPTS, ports.take(), ports.take(), Endpoint.take(ports), os.path.join(run_dir, f"disk-{n}"))
            for n in (1, 2, 3))
        self._binary = binary
        self._questions = itertools.count(2_000_000, QUESTION_TOKENS)

    def serve(self, server: Server) -> None:
        """Serves a new prompt. The server stores the system prompt only if it cannot read it from a peer."""
        start = next(self._questions)
        self._command("serve", server, [SYSTEM_PROMPT, (start, start + QUESTION_TOKENS)], "")

    @contextmanager
    def traffic(self, servers: list[Server]) -> Iterator[None]:
        """Sends requests to the servers in turn. No other engine command may be sent meanwhile."""
        done = threading.Event()

        def send() -> None:
            for server in itertools.cycle(servers):
                if done.wait(REQUEST_INTERVAL_SECONDS):
                    return
                self.serve(server)

        with ThreadPoolExecutor(1) as pool:
            sender = pool.submit(send)
            try:
                yield
            finally:
                done.set()
            sender.result()

    def contents(self, server: Server) -> Contents:
        l1, disk = held(server)
        other_l1s = []
        other_disks: set[Key] = set()
        for other in self.servers:
            if other != server:
                other_l1, other_disk = held(other)
                other_l1s.append(key_set(other_l1))
                other_disks |= key_set(other_disk)
        return Contents(key_set(l1), key_set(disk), other_l1s, other_disks)

    def delete_files_of_l1(self, server: Server, chunks: int) -> None:
        """Deletes the files of some chunks in L1, so that a restart would lose them."""
        l1, disk = held(server)
        in_both_tiers = [key["chunk_hash_hex"] for key in l1 if key in disk]
        distinct = list(dict.fromkeys(in_both_tiers))  # Each hash occurs once for each rank.
        hashes = distinct[-chunks:]
        keys = [key for key in l1 if key["chunk_hash_hex"] in hashes]
        status, response = server.http.request("DELETE", "/cache/objects", {"keys": keys, "tier": "l2"})
        if status != 200:
            raise RuntimeError(f"{server.name} did not delete its files: {status} {response}")

    def wait_until_quiet(self) -> None:
        """Waits until no cache changes, and the index lists as many keys as each server holds."""
        def has_settled(server: Server, earlier: Contents) -> bool:
            return (self.contents(server) == earlier
                    and self.listed_keys(server) == len(earlier.l1 | earlier.disk)
                    and l1_status(server)["temporary_count"] == 0)

        def is_quiet() -> bool:
            before = [self.contents(server) for server in self.servers]
            time.sleep(QUIET_SECONDS)
            return all(has_settled(server, earlier) for server, earlier in zip(self.servers, before))

        wait_until("the fleet is quiet", is_quiet, TIMEOUT_SECONDS)

    def wait_for_all_peers(self) -> None:
        def are_connected() -> bool:
            return all(len(server.status()["p2p_peers"]) == len(self.servers) - 1 for server in self.servers)

        wait_until("every server has all its peers", are_connected, TIMEOUT_SECONDS)

    def wait_for_first_scan(self, server: Server) -> None:
        def has_scanned() -> bool:
            event_id = self.listing(server).get("event_id")
            drain = self.request("GET", f"/events/{event_id}") if event_id else {}
            return any(drain.get(field) for field in ("at_risk_bytes", "saved_fraction", "finished_us"))

        wait_until(f"the drain of {server.name} has scanned the index", has_scanned, TIMEOUT_SECONDS)

    def drain(self, server: Server, flags: list[str]) -> tuple[int, dict[str, Any]]:
        """Runs kvctrld drain, and returns its exit code and its result."""
        command = [self._binary, "drain", server.name, *flags, "--json", "--addr", url(self.coordinator.endpoint)]
        process = subprocess.run(command, capture_output=True, text=True, timeout=5 * TIMEOUT_SECONDS)
        if not process.stdout:
            raise RuntimeError(f"{command} exited with {process.returncode}: {process.stderr}")
        return process.returncode, json.loads(process.stdout)


def held(server: Server) -> tuple[list[dict[str, Any]], list[dict[str, Any]]]:
    """Returns the keys in a server's L1 and on its disk, as LMCache encodes them."""
    tiers = server.http.request("GET", "/interop/held")[1]
    return tiers["l1"], tiers["l2"]


def key_set(keys: list[dict[str, Any]]) -> set[Key]:
    return {(key["chunk_hash_hex"], key["kv_rank"]) for key in keys}
