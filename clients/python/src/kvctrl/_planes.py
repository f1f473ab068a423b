"""Finds both REST ports of the replicas, from the URLs of either."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Any

import httpx

from ._answers import NoAnswer
from ._ask import AllFailed, Asker, reason
from ._pace import FLEET_HEDGE_AFTER, now

ENGINES, SERVERS = "engines", "mp_servers"
GRACE = 1.0  # seconds for which the other replicas are awaited after the first has responded
MAX_REPEATS = 3


@dataclass(frozen=True)
class Planes:
    """The URLs of each plane, with the leader first. A plane without instances has none, unless the client's lead to it."""

    engines: list[str]
    servers: list[str]
    error: str = ""  # why a plane that has instances cannot be reached


async def find(asker: Asker, deadline: float) -> Planes:
    """Raises NoAnswer if no replica responds."""
    statuses = await ask_status(asker, asker.urls, deadline)
    # A request for one cluster must never fail over to another.
    best = max(statuses.values(), key=lambda status: (bool((status.get("leader") or {}).get("node_id")), status.get("term", 0)))
    cluster = best.get("cluster_id")
    known = sorted((url for url in statuses if statuses[url].get("cluster_id") == cluster), key=lambda url: statuses[url].get("role") != "leader")

    errors: list[str] = []

    async def urls_of(plane: str, instances: int) -> list[str]:
        if own := [url for url in known if statuses[url]["plane"] == plane]:
            return own + [url for url in asker.urls if url not in statuses and len(own) == len(known)]
        guesses = [str(httpx.URL(url).copy_with(port=port)).rstrip("/") for url in known if (port := statuses[url]["ports"].get(plane))]
        if not instances or not guesses:
            return []
        try:  # Behind a tunnel or an Ingress, the port may belong to another cluster.
            found = await ask_status(asker, guesses, deadline)
            if urls := [url for url in guesses if url in found and found[url].get("cluster_id") == cluster]:
                return urls
            cause = "it belongs to another cluster"
        except NoAnswer as e:
            cause = str(e)
        kind = "in-process engines" if plane == ENGINES else "MP servers"
        errors.append(f"cannot reach the cluster's {kind} at {guesses[0]}; add that port's URL to the client's ({cause})")
        return []

    return Planes(await urls_of(ENGINES, best.get("workers", 0)), await urls_of(SERVERS, best.get("servers", 0)), "; ".join(errors))


async def ask_status(asker: Asker, urls: list[str], deadline: float) -> dict[str, Any]:
    """Returns the status of each replica that responds, in the order of the URLs. Raises NoAnswer if none does."""
    found: dict[str, Any] = {}
    errors: list[str] = []

    async def ask(url: str) -> None:
        async with asker.at([url]) as one:
            try:
                response = await get_status(one, deadline)
                if not response.is_success or "plane" not in response.json():
                    raise ValueError(reason(response))
                found[url] = response.json()
            except NoAnswer as e:
                errors.append(str(e))
            except (TypeError, ValueError) as e:
                errors.append(f"{url}: {e}")

    tasks = [asyncio.create_task(ask(url)) for url in urls]
    try:
        pending = set(tasks)
        while pending and not found:
            _, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        if pending:
            await asyncio.wait(pending, timeout=GRACE)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    if not found:
        raise NoAnswer("; ".join(errors))
    return {url: found[url] for url in urls if url in found}


async def get_status(asker: Asker, deadline: float) -> httpx.Response:
    """Repeats a request that has arrived but got no status, because a load balancer may choose another replica."""
    end, limit, repeats = now() + deadline, min(FLEET_HEDGE_AFTER, deadline), 0
    while True:
        try:
            return (await asker.ask("GET", "/admin/status", None, limit, limit, probe=False))[1]
        except AllFailed as e:
            limit, repeats = min(2 * limit, end - now()), repeats + 1
            may_pass = any(failure.sent and (failure.response is None or failure.response.is_server_error) for failure in e.failures)
            if not may_pass or limit <= 0 or repeats > MAX_REPEATS:
                raise
