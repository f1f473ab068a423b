"""Takes MP servers out of the fleet and into it."""

from __future__ import annotations

import asyncio
import json
import time
import uuid
from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from ._answers import Copied, NoAnswer
from ._ask import Asker, reason

ANSWER = 10.0  # seconds for one question
LOOK = 1.0  # seconds between two
UNKNOWN = 60.0  # seconds until a replica knows an event


async def copy(asker: Asker, kind: str, instance_id: str, limits: Mapping[str, float], deadline: float) -> Copied:
    """Has something copied, and waits for its end. A leader that is lost changes nothing: the next one goes on, with
    another event."""
    end = time.monotonic() + deadline
    order = json.dumps({"event_id": f"{kind.capitalize()}{uuid.uuid4()}", **limits})
    try:
        replica, begun = await ask(asker, "POST", f"/instances/{quote(instance_id, safe='')}/{kind}", order)
    except (NoAnswer, ValueError) as e:
        return Copied(error=str(e))
    now, before = Copied.read(replica, begun), 0  # bytes that were copied with earlier events
    answered = time.monotonic()
    while True:
        why = ""
        try:
            seen = Copied.read(*await ask(asker, "GET", f"/events/{quote(now.event_id, safe='')}?consistency=linearizable"))
            answered, last = time.monotonic(), now.event_id
            if seen.status == "interrupted" or (seen.status == "failed" and seen.saved_fraction is None):
                last = await latest(asker, kind, instance_id, now.event_id)
            if last != now.event_id:
                before, now = before + now.copied_bytes, Copied(replica=seen.replica, event_id=last, status="running")
            elif seen.status == "interrupted":
                why = f"{instance_id} has left or restarted, or somebody has ended this"
                return replace(now, copied_bytes=before + now.copied_bytes, status=seen.status, error=why)
            else:
                now = seen
                if now.status not in ("pending", "running"):
                    return replace(now, copied_bytes=before + now.copied_bytes, error=now.error or in_vain(now))
        except NoAnswer as e:
            why = f": {e}"
        except ValueError as e:
            if "unknown_event" not in str(e) or time.monotonic() - answered > UNKNOWN:
                return replace(now, error=str(e))
        left = end - time.monotonic()
        if left <= 0:
            why = f"event {now.event_id} has not ended after {deadline:g} s, and goes on{why}"
            return replace(now, copied_bytes=before + now.copied_bytes, error=why)
        await asyncio.sleep(min(LOOK, left))


def in_vain(now: Copied) -> str:
    """Why nothing could be copied, if that is so."""
    return f"nothing could be copied: {', '.join(u.reason for u in now.unsaved)}" if now.status == "failed" else ""


async def latest(asker: Asker, kind: str, instance_id: str, event_id: str) -> str:
    """The last event of this kind for the server. Raises NoAnswer until the leader has noted the end of one, or goes on
    with another one."""
    _, fleet = await ask(asker, "GET", "/instances?consistency=linearizable")
    for server in fleet["instances"]:
        noted = server.get("event_id")
        if server["instance_id"] == instance_id and noted and server.get("warming", False) == (kind == "warm"):
            if noted == event_id and not (server.get("drained") or server.get("drain_failed")):
                raise NoAnswer("the leader has not noted yet whether it goes on")
            return str(noted)
    _, known = await ask(asker, "GET", f"/events?kind={kind}&limit=1000&consistency=linearizable")  # the newest first
    return next((str(e["event_id"]) for e in known["events"] if e["source"]["instance_id"] == instance_id), event_id)


async def ask(asker: Asker, method: str, path: str, body: str | None = None) -> tuple[str, Any]:
    """Raises NoAnswer if that may change, and ValueError for a refusal."""
    replica, response = await asker.ask(method, path, body, ANSWER, ANSWER / 5)
    if not response.is_success:
        raise ValueError(f"{replica}: {reason(response)}")
    return replica, response.json()
