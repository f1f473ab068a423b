"""Lists L2 pools, and runs purges."""

from __future__ import annotations

import asyncio
import json
import time
import uuid
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import quote

from ._answers import Answer, NoAnswer
from ._ask import Asker
from ._copying import POLL_INTERVAL, ask


@dataclass(frozen=True)
class StorageProblem:
    """A problem of a pool, with its stable code."""

    code: str
    detail: str
    advice: str


@dataclass(frozen=True)
class StoragePool:
    """One server's disk, or a shared store. A value that is unset or unknown is None."""

    name: str
    instance_id: str | None  # None for a shared pool
    backend: str
    used_bytes: int
    keys: int
    limit_bytes: int | None
    capacity_bytes: int | None  # as the MP server declares it
    evicted_bytes: Mapping[str, int] | None  # by reason (limit, idle or quota), since the leader was elected
    problems: tuple[StorageProblem, ...]

    @classmethod
    def read(cls, pool: Any) -> StoragePool:
        evicted = pool.get("evicted")
        return cls(
            name=pool["name"],
            instance_id=pool.get("instance_id"),
            backend=pool["backend"],
            used_bytes=pool["used_bytes"],
            keys=pool["keys"],
            limit_bytes=pool.get("limit_bytes"),
            capacity_bytes=pool.get("capacity_bytes"),
            evicted_bytes=None if evicted is None else {reason: amount["bytes"] for reason, amount in evicted.items()},
            problems=tuple(StorageProblem(p["code"], p["detail"], p.get("advice", "")) for p in pool.get("problems") or ()),
        )


@dataclass(frozen=True)
class Storage(Answer):
    """The L2 pools of the fleet. max_idle_seconds is None unless idle chunks expire."""

    pools: tuple[StoragePool, ...] = ()
    max_idle_seconds: float | None = None

    @classmethod
    def read(cls, replica: str, body: Any) -> Storage:
        return cls(replica=replica, pools=tuple(map(StoragePool.read, body["pools"])), max_idle_seconds=body.get("max_idle_seconds"))


@dataclass(frozen=True)
class Finding:
    """An obstacle or a warning of a purge. subject is a replica, an MP server, or a storage such as mp-1/fs."""

    reason: str
    subject: str
    detail: str
    advice: str


def findings(items: Iterable[Any]) -> tuple[Finding, ...]:
    return tuple(Finding(f["reason"], f["subject"], f["detail"], f["advice"]) for f in items)


@dataclass(frozen=True)
class PurgePreview(Answer):
    """What a purge would delete. It needs force if there are pins."""

    keys: int = 0
    bytes: int = 0
    pins: int = 0
    obstacles: tuple[Finding, ...] = ()

    @classmethod
    def read(cls, replica: str, body: Any) -> PurgePreview:
        return cls(replica=replica, keys=body["keys"], bytes=body["bytes"], pins=body["pins"], obstacles=findings(body["obstacles"]))


@dataclass(frozen=True)
class Inspection:
    """A storage, such as mp-1/l1 or shared/s3, that a purge has inspected through one server after its deletes."""

    instance_id: str
    storage: str
    method: str  # count, events, scan or listing
    location: str  # the directory or endpoint of a store, if known
    store_id: str
    time_us: int

    @classmethod
    def read(cls, body: Any) -> Inspection:
        return cls(body["instance_id"], body["storage"], body["method"], body["location"], body["store_id"], body["time_us"])


@dataclass(frozen=True)
class Purged(Answer):
    """The result of a purge. error says why it failed, was refused or is not verified, or that it outlasted the deadline.

    obstacles names the servers and replicas that kept it from succeeding. warnings says what may remain nonetheless.
    verified is true if everything that scope describes was inspected after the deletes, and nothing matched.
    inspected lists what was inspected, and unverified the stores that were not."""

    purge_id: str = ""
    status: str = ""  # pending, completed or failed
    deleted_keys: int = 0
    deleted_bytes: int = 0
    left_keys: int = 0
    released_pins: int = 0
    obstacles: tuple[Finding, ...] = ()
    warnings: tuple[Finding, ...] = ()
    verified: bool = False
    unverified: tuple[str, ...] = ()
    scope: str = ""
    inspected: tuple[Inspection, ...] = ()
    inspected_omitted: int = 0  # inspections that did not fit into the list

    @classmethod
    def read(cls, replica: str, body: Any) -> Purged:
        return cls(
            replica=replica,
            error=body.get("error", ""),
            purge_id=body["purge_id"],
            status=body["status"],
            deleted_keys=body["deleted_keys"],
            deleted_bytes=body["deleted_bytes"],
            left_keys=body["left_keys"],
            released_pins=body["released_pins"],
            obstacles=findings(body["obstacles"]),
            warnings=findings(body["warnings"]),
            verified=body.get("verified", False),
            unverified=tuple(body.get("unverified", ())),
            scope=body.get("scope", ""),
            inspected=tuple(map(Inspection.read, body.get("inspected", ()))),
            inspected_omitted=body.get("inspected_omitted", 0),
        )


def purge_filter(cache_salt: str | None, model_name: str | None) -> dict[str, str]:
    return {name: value for name, value in (("cache_salt", cache_salt), ("model_name", model_name)) if value is not None}


async def purge(asker: Asker, selected: Mapping[str, str], force: bool, require_verified: bool, deadline: float) -> Purged:
    """Starts a purge, and waits until it finishes."""
    end = time.monotonic() + deadline
    request = json.dumps({"event_id": f"Purge{uuid.uuid4()}", "force": force, **selected})
    try:
        latest = Purged.read(*await ask(asker, "POST", "/cache/purges", request))
    except (NoAnswer, ValueError) as e:
        return Purged(error=str(e))
    cause = ""
    while latest.status == "pending":
        left = end - time.monotonic()
        if left <= 0:
            return replace(latest, error=f"purge {latest.purge_id} has not ended after {deadline:g} s, and is still running{cause}")
        await asyncio.sleep(min(POLL_INTERVAL, left))
        try:
            path = f"/cache/purges/{quote(latest.purge_id, safe='')}?consistency=linearizable"
            latest, cause = Purged.read(*await ask(asker, "GET", path)), ""
        except NoAnswer as e:
            cause = f": {e}"
        except ValueError as e:
            return replace(latest, error=str(e))
    if require_verified and latest.status == "completed" and not latest.verified:
        causes = [warning.detail for warning in latest.warnings] or [f"{store} was not inspected" for store in latest.unverified]
        cause = f": {'; '.join(causes)}" if causes else ""
        return replace(latest, error=f"purge {latest.purge_id} is not verified{cause}. To accept that chunks may remain, "
                                     "pass require_verified=False")
    return latest
