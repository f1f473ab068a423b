"""Two zones with one MP server and one agent each. They have a store each, or one directory for both."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

from mp_servers.bucket import Bucket
from mp_servers.fixture_adapters import CHUNK_KIB, CHUNKS, PATIENCE, TOKENS, AdaptersFixture, span
from mp_servers.fixture_coordinator import Coordinator, url
from mp_servers.pools import Directory, Pool
from processes import Ports, Process
from release import Release

PROMPT_BYTES = CHUNKS * 2 * CHUNK_KIB << 10  # an engine has two workers
LIMIT = 8 * PROMPT_BYTES
FLAGS = ["--l2-limit", str(LIMIT), "--eviction-check-interval", "1"]


class ZoneDirectory(Directory):
    """A directory that has the same path in every zone, because the path is relative to the zone's working directory."""

    def __init__(self, zone: str) -> None:
        super().__init__(os.path.join(zone, "l2"))

    def adapter(self) -> dict[str, Any]:
        return super().adapter() | {"base_path": "l2"}


class UndeclaredDirectory(Directory):
    """A directory that its servers take for their own."""

    def adapter(self) -> dict[str, Any]:
        return super().adapter() | {"shared": False}


class ZonesFixture(AdaptersFixture):
    """part is the name of the layout, and rclone serves the buckets of zones-s3."""

    def __init__(self, binary: str, coordinator: Coordinator, release: Release, ports: Ports, part: str, rclone: str | None) -> None:
        super().__init__(coordinator, release, ports, [])
        self._binary = binary
        self._zones = {server: os.path.join(coordinator.run_dir, "zone-of-" + server) for server in self.servers}
        self._agents = {server: f"127.0.0.1:{ports.take()}" for server in self.servers}
        share = os.path.join(coordinator.run_dir, "share")
        common = {"zones-shared": Directory(share), "zones-undeclared": UndeclaredDirectory(share)}.get(part)
        self.stores: dict[str, Pool] = {}
        for server, zone in self._zones.items():
            os.mkdir(zone)
            self.stores[server] = common or (Bucket(rclone, ports, zone) if part == "zones-s3" and rclone else ZoneDirectory(zone))
        self.pools = [common] if common else list(self.stores.values())

    def _launch(self, server: str) -> int:
        zone, replica = self._zones[server], url(self.coordinator.endpoint)
        Process("agent", [self._binary, "agent", "--coordinator", replica, "--listen", self._agents[server], "--data-dir", "agent"],
                os.path.join(zone, "agent.log"), None, zone)
        arguments = self._arguments(server, [self.stores[server]])
        arguments[arguments.index(replica)] = "http://" + self._agents[server]
        pid: int = self.do("start", server, os.path.join(zone, "mp.log"), arguments, zone)
        return pid

    def store_as(self, salt: str, server: str, prompts: range) -> None:
        for prompt in prompts:
            if self.do("store", server, *span(prompt), salt) != CHUNKS * TOKENS:
                raise RuntimeError(f"{server} does not store prompt {prompt}")

    def prompts_in_stores(self, salt: str) -> list[float]:
        """Returns how much each store has of a tenant, in prompts."""
        return [sum(size for key, size in store.stored().items() if key.salt == salt) / PROMPT_BYTES for store in self.pools]

    def prompts_in_pools(self) -> list[float]:
        """Returns the usage of kvctrl's pools in ascending order, in prompts."""
        return sorted(pool["used_bytes"] / PROMPT_BYTES for pool in self.ask("GET", "/storage")["pools"])

    def pool_problems(self) -> list[str]:
        """Returns the codes of the problems that any pool has."""
        return sorted({problem["code"] for pool in self.ask("GET", "/storage")["pools"] for problem in pool["problems"]})

    def purge(self, salt: str) -> dict[str, Any]:
        done = subprocess.run([self._binary, "purge", "--salt", salt, "--yes", "--json", "--addr", url(self.coordinator.endpoint)],
                              capture_output=True, text=True, timeout=PATIENCE)
        result: dict[str, Any] = json.loads(done.stdout or "{}")
        return result
