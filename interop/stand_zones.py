"""Two zones with one MP server each. Both servers declare their store as shared, but each zone has its own."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

from bucket import Bucket
from pools import Directory, Pool
from processes import Ports, Process
from release import Release
from stand_adapters import CHUNK_KIB, CHUNKS, PATIENCE, TOKENS, AdaptersStand, span
from stand_coordinator import Coordinator, url

PROMPT_BYTES = CHUNKS * 2 * CHUNK_KIB << 10  # an engine has two workers
LIMIT = 8 * PROMPT_BYTES
FLAGS = ["--l2-limit", str(LIMIT), "--eviction-check-interval", "1"]


class ZoneDirectory(Directory):
    """A directory that has the same path in every zone, because the path is relative to the zone's working directory."""

    def __init__(self, zone: str) -> None:
        self.path = os.path.join(zone, "l2")
        super().__init__(self.path)

    def adapter(self) -> dict[str, Any]:
        return super().adapter() | {"base_path": "l2"}


class ZonesStand(AdaptersStand):
    """The stores are buckets if rclone is given, and directories otherwise."""

    def __init__(self, binary: str, coordinator: Coordinator, release: Release, ports: Ports, rclone: str | None) -> None:
        super().__init__(coordinator, release, ports, [])
        self._binary = binary
        self._zones = {server: os.path.join(coordinator.run_dir, "zone-of-" + server) for server in self.servers}
        self.stores: dict[str, Pool] = {}
        for server, zone in self._zones.items():
            os.mkdir(zone)
            self.stores[server] = Bucket(rclone, ports, zone) if rclone else ZoneDirectory(zone)
        self.pools = list(self.stores.values())

    def _launch(self, server: str) -> int:
        arguments = self._arguments(server, [self.stores[server]])
        pid: int = self.do("start", server, os.path.join(self._zones[server], "mp.log"), arguments, None, self._zones[server])
        return pid

    def start_sidecars(self) -> None:
        for server, store in self.stores.items():
            if isinstance(store, ZoneDirectory):
                Process("scan", [self._binary, "scan", store.path, "--instance", server, "--every", "3s", "--addr", url(self.coordinator.endpoint)],
                        os.path.join(self._zones[server], "scan.log"), None, self._zones[server])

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

    def purge(self, salt: str) -> dict[str, Any]:
        done = subprocess.run([self._binary, "purge", "--salt", salt, "--yes", "--json", "--addr", url(self.coordinator.endpoint)],
                              capture_output=True, text=True, timeout=PATIENCE)
        result: dict[str, Any] = json.loads(done.stdout or "{}")
        return result
