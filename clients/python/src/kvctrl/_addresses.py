"""Which engine or MP server belongs to an address."""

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

REFRESH = 10.0  # seconds after which the list is fetched again when it is used
REFRESH_UNKNOWN = 1.0  # the same when an address is not in it


class Addresses:
    """Keeps GET /instances of either port. It is fetched again while the old one is in use."""

    def __init__(self, fetch: Callable[[], Awaitable[Any]]) -> None:
        self._fetch = fetch
        self._known: dict[str, str] | None = None
        self.suspects: set[str] = set()  # the IDs of the engines with a suspect worker
        self._have_plugin = False
        self._are_servers = False
        self._fetched = -math.inf
        self._task: asyncio.Task[None] | None = None

    async def find(self, address: str, deadline: float) -> str | None:
        """Returns the instance at an address. Calls wait only for the very first list, and not longer than a
        deadline all together."""
        instance = self._at(address)
        return self._at(address) if await self._refresh(REFRESH if instance else REFRESH_UNKNOWN, deadline) else instance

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
        except (TypeError, ValueError):  # no address, or an IPv6 one without brackets
            return known.get(address)

    async def _load(self) -> None:
        try:
            rows = (await self._fetch())["instances"]
            self._known = by_address(rows)
            self.suspects = {row["instance_id"] for row in rows for worker in row.get("workers", ()) if worker.get("liveness") == "suspect"}
            self._have_plugin = all(worker.get("plugin") for row in rows for worker in row.get("workers", ()))
            self._are_servers = any("http_port" in row for row in rows)
        except Exception as e:  # the old list is still the best there is
            self.suspects = set()  # They may recover while kvctrl is unreachable.
            logger.info("the instances are not known: %s", e)

    async def aclose(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})


def by_address(rows: Iterable[Any]) -> dict[str, str]:
    """Maps each "ip:port", and each "ip" with a single instance, to the instance. Those that are silent
    count only where nobody else is: an engine that was restarted has another name."""
    everybody: defaultdict[str, set[str]] = defaultdict(set)
    alive: defaultdict[str, set[str]] = defaultdict(set)
    for row in rows:
        for place in row.get("workers", [row]):  # MP servers have none
            port = place["port"] if "port" in place else place["http_port"]
            for address in (place["ip"], f"{place['ip']}:{port}"):
                everybody[address].add(row["instance_id"])
                if place.get("liveness") != "suspect":
                    alive[address].add(row["instance_id"])
    return {address: ids.pop() for address, ids in (everybody | alive).items() if len(ids) == 1}
