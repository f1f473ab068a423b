"""Finds the engine or MP server that has an address."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from typing import Any
from urllib.parse import urlsplit

logger = logging.getLogger("kvctrl")

# The age, in seconds, at which a use of the instance list fetches it again:
REFRESH = 10.0
REFRESH_UNKNOWN = 1.0  # if the address is not in the list


class Addresses:
    """Caches the response to GET /instances of either port. Callers use the old list while a new one is being fetched."""

    def __init__(self, fetch: Callable[[], Awaitable[Any]]) -> None:
        self._fetch = fetch
        self._known: dict[str, str] | None = None
        self.suspects: set[str] = set()  # the IDs of the engines with a suspect worker
        self._have_plugin = False
        self._are_servers = False
        self._fetched = -math.inf
        self._task: asyncio.Task[None] | None = None

    async def find(self, address: str, deadline: float) -> str | None:
        """Returns the ID of the instance at an address. It waits only for the first list, and at most until deadline
        seconds after that fetch began."""
        instance = self._at(address)
        max_age = REFRESH if instance else REFRESH_UNKNOWN
        has_waited = await self._refresh(max_age, deadline)
        return self._at(address) if has_waited else instance

    async def have_plugin(self, deadline: float) -> bool:
        """Reports whether every in-process engine runs the engine plugin."""
        await self._refresh(REFRESH, deadline)
        return self._have_plugin

    async def are_servers(self, deadline: float) -> bool:
        """Reports whether the instances are MP servers."""
        await self._refresh(REFRESH, deadline)
        return self._are_servers

    async def _refresh(self, max_age: float, deadline: float) -> bool:
        """Starts to fetch the list if it is too old, and reports whether it has waited for the first one."""
        if time.monotonic() - self._fetched > max_age and (self._task is None or self._task.done()):
            self._fetched = time.monotonic()
            self._task = asyncio.create_task(self._load())
        if self._known is None and self._task is not None:
            await asyncio.wait({self._task}, timeout=max(0.0, self._fetched + deadline - time.monotonic()))
            return True
        return False

    def _at(self, address: str) -> str | None:
        known = self._known or {}
        try:
            parts = urlsplit(address if "//" in address else "//" + address)
            return known.get(f"{parts.hostname}:{parts.port}") or known.get(parts.hostname or "")
        except (TypeError, ValueError):  # It is not a valid address, or an IPv6 address without brackets.
            return known.get(address)

    async def _load(self) -> None:
        try:
            rows = (await self._fetch())["instances"]
            self._known = by_address(rows)
            self.suspects = set()
            for row in rows:
                if any(worker.get("liveness") == "suspect" for worker in row.get("workers", ())):
                    self.suspects.add(row["instance_id"])
            self._have_plugin = all(worker.get("plugin") for row in rows for worker in row.get("workers", ()))
            self._are_servers = any("http_port" in row for row in rows)
        except Exception as e:  # The old list stays in use.
            self.suspects = set()  # They may recover while kvctrl is unreachable.
            logger.info("the instances are not known: %s", e)

    async def aclose(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})


def by_address(rows: Iterable[Any]) -> dict[str, str]:
    """Maps each "ip:port" and each "ip" to its instance, if it has only one. A suspect instance counts only if no live one
    has the same address, because a restarted engine registers under a new ID."""
    everybody: defaultdict[str, set[str]] = defaultdict(set)
    alive: defaultdict[str, set[str]] = defaultdict(set)
    for row in rows:
        for place in row.get("workers", [row]):  # An MP server has no workers, and the row itself has its address.
            port = place["port"] if "port" in place else place["http_port"]
            for address in (place["ip"], f"{place['ip']}:{port}"):
                everybody[address].add(row["instance_id"])
                if place.get("liveness") != "suspect":
                    alive[address].add(row["instance_id"])
    candidates = everybody | alive  # Where an address has live instances, they replace the others.
    return {address: ids.pop() for address, ids in candidates.items() if len(ids) == 1}
