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

PROMPT_BYTES = CHUNKS * 2 * CHUNK_KIB * 1024  # An engine has two workers.
LIMIT = 8 * PROMPT_BYTES
FLAGS = ["--l2-limit", str(LIMIT), "--eviction-check-interval", "1"]


class ZoneDirectory(Directory):
    """A directory that has the same path in every zone, because the path is relative to the zone's working directory."""

    def __init__(self, zone: str) -> None:
        super().__init__(os.path.join(zone, "l2"))

    def adapter(self) -> dict[str, Any]:
        return super().adapter() | {"base_path": "l2"}


class UndeclaredDirectory(Directory):
    """A shared directory that its servers do not declare as shared."""

    def adapter(self) -> dict[str, Any]:
        return super().adapter() | {"shared": False}


class ZonesFixture(AdaptersFixture):
    """Runs the processes of steps_zones.py. part names one of its SCRIPTS, and only zones-s3 needs rclone."""

    def __init__(self, binary: str, coordinator: Coordinator, release: Release, ports: Ports, part: str,
                 rclone: str | None) -> None:
        super().__init__(coordinator, release, ports, [])
        self._binary = binary
        self._zones = {server: os.path.join(coordinator.run_dir, "zone-of-" + server) for server in self.servers}
        self._agents = {server: f"127.0.0.1:{ports.take()}" for server in self.servers}

        share = os.path.join(coordinator.run_dir, "share")
        common: Pool | None = None  # the store of both zones, if they share one
        if part == "zones-shared":
            common = Directory(share)
        elif part == "zones-undeclared":
            common = UndeclaredDirectory(share)

        self.stores: dict[str, Pool] = {}
        for server, zone in self._zones.items():
            os.mkdir(zone)
            if common:
                self.stores[server] = common
            elif part == "zones-s3" and rclone:
                self.stores[server] = Bucket(rclone, ports, zone)
            else:
                self.stores[server] = ZoneDirectory(zone)
        self.pools = [common] if common else list(self.stores.values())

    def _launch(self, server: str) -> int:
        """Starts the zone's agent, and a server that reports to the agent instead of the replica."""
        zone = self._zones[server]
        replica_url = url(self.coordinator.endpoint)
        agent_address = self._agents[server]
        command = [self._binary, "agent", "--coordinator", replica_url, "--listen", agent_address, "--data-dir", "agent"]
        Process("agent", command, os.path.join(zone, "agent.log"), None, zone)
        direct_arguments = self._arguments(server, [self.stores[server]])
        arguments = [f"http://{agent_address}" if word == replica_url else word for word in direct_arguments]
        pid: int = self.do("start", server, os.path.join(zone, "mp.log"), arguments, zone)
        return pid

    def store_as(self, salt: str, server: str, prompts: range) -> None:
        for prompt in prompts:
            if self.do("store", server, *span(prompt), salt) != CHUNKS * TOKENS:
                raise RuntimeError(f"{server} does not store prompt {prompt}")

    def prompts_in_stores(self, salt: str) -> list[float]:
        """Returns how much each store has of a tenant, in prompts."""
        prompts = []
        for store in self.pools:
            sizes = [size for key, size in store.stored().items() if key.salt == salt]
            prompts.append(sum(sizes) / PROMPT_BYTES)
        return prompts

    def prompts_in_pools(self) -> list[float]:
        """Returns the usage of kvctrl's pools in ascending order, in prompts."""
        return sorted(pool["used_bytes"] / PROMPT_BYTES for pool in self.ask("GET", "/storage")["pools"])

    def pool_problems(self) -> list[str]:
        """Returns the codes of the problems that any pool has."""
        return sorted({problem["code"] for pool in self.ask("GET", "/storage")["pools"] for problem in pool["problems"]})

    def purge(self, salt: str) -> dict[str, Any]:
        command = [self._binary, "purge", "--salt", salt, "--yes", "--json", "--addr", url(self.coordinator.endpoint)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)
        result: dict[str, Any] = json.loads(done.stdout or "{}")
        return result
