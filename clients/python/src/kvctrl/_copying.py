"""Runs drains and warm-ups of MP servers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
import uuid
from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from ._answers import Copied, NoAnswer
from ._ask import Asker, reason

REQUEST_TIMEOUT = 10.0  # seconds
POLL_INTERVAL = 1.0  # seconds
UNKNOWN_EVENT_GRACE = 60.0  # seconds for which a replica may not know a new event
WITHDRAWAL_TIMEOUT = 30.0  # seconds for which a drain waits until the other servers have dropped its server as a P2P peer


async def copy(asker: Asker, kind: str, instance_id: str, limits: Mapping[str, float], deadline: float) -> Copied:
    """Starts a drain or warm-up, and waits until it finishes. A new leader resumes the job; below format level 4, it
    does so under a new event ID."""
    end = time.monotonic() + deadline
    order = json.dumps({"event_id": f"{kind.capitalize()}{uuid.uuid4()}", **limits})
    try:
        replica, begun = await ask(asker, "POST", f"/instances/{quote(instance_id, safe='')}/{kind}", order)
    except (NoAnswer, ValueError) as e:
        return Copied(error=str(e))
    now = Copied.read(replica, begun)  # the latest known state of the job's current event
    before = 0  # the bytes that the job's earlier events have copied
    answered = time.monotonic()  # when a replica last knew the event
    while True:
        why = ""
        try:
            path = f"/events/{quote(now.event_id, safe='')}?consistency=linearizable"
            replica, event = await ask(asker, "GET", path)
            seen = Copied.read(replica, event)
            answered = time.monotonic()
            last = now.event_id
            # A change of leader can end the event in either of these ways while the job continues.
            if seen.status == "interrupted" or (seen.status == "failed" and seen.saved_fraction is None):
                last = await latest(asker, kind, instance_id, now.event_id)
            if last != now.event_id:  # The job continues under a new event ID.
                before += now.copied_bytes
                now = Copied(replica=seen.replica, event_id=last, status="running")
            elif seen.status == "interrupted":
                why = f"{instance_id} has left or restarted, or the job was cancelled"
                return replace(now, copied_bytes=before + now.copied_bytes, status=seen.status, error=why)
            else:
                now = seen
                if now.status not in ("pending", "running"):
                    now = await await_withdrawal(asker, now, min(end, time.monotonic() + WITHDRAWAL_TIMEOUT))
                    error = now.error or failure_message(now)
                    return replace(now, copied_bytes=before + now.copied_bytes, error=error)
        except NoAnswer as e:
            why = f": {e}"
        except ValueError as e:
            if "unknown_event" not in str(e) or time.monotonic() - answered > UNKNOWN_EVENT_GRACE:
                return replace(now, error=str(e))
        left = end - time.monotonic()
        if left <= 0:
            why = f"event {now.event_id} has not ended after {deadline:g} s, and is still running{why}"
            return replace(now, copied_bytes=before + now.copied_bytes, error=why)
        await asyncio.sleep(min(POLL_INTERVAL, left))


async def await_withdrawal(asker: Asker, now: Copied, end: float) -> Copied:
    """Returns the result of a finished job once no server uses the drained one as a P2P peer, or at the time end."""
    while now.p2p_peers_left and time.monotonic() < end:
        await asyncio.sleep(min(POLL_INTERVAL, end - time.monotonic()))
        with contextlib.suppress(NoAnswer, ValueError):
            path = f"/events/{quote(now.event_id, safe='')}?consistency=linearizable"
            replica, event = await ask(asker, "GET", path)
            seen = Copied.read(replica, event)
            if seen.can_stop is not None:  # Otherwise the replica runs an older release, or the drain was cancelled.
                now = seen
    return now


def failure_message(now: Copied) -> str:
    """Returns why a failed job copied nothing, or an empty string if the job did not fail."""
    if now.status != "failed":
        return ""
    reasons = ", ".join(unsaved.reason for unsaved in now.unsaved)
    return f"nothing could be copied: {reasons}"


async def latest(asker: Asker, kind: str, instance_id: str, event_id: str) -> str:
    """Returns the ID of the server's latest event of this kind. Raises NoAnswer until the leader has recorded the end
    of the job, or has resumed the job under a new ID."""
    _, fleet = await ask(asker, "GET", "/instances?consistency=linearizable")
    for server in fleet["instances"]:
        noted = server.get("event_id")
        if server["instance_id"] == instance_id and noted and server.get("warming", False) == (kind == "warm"):
            # Each of these fields shows that the leader has recorded the end of the job.
            if noted == event_id and not any(map(server.get, ("drained", "drain_failed", "new_unique_bytes"))):
                raise NoAnswer("the leader has not yet recorded whether the job continues")
            return str(noted)
    _, known = await ask(asker, "GET", f"/events?kind={kind}&limit=1000&consistency=linearizable")  # the newest first
    for event in known["events"]:
        if event["source"]["instance_id"] == instance_id:
            return str(event["event_id"])
    return event_id


async def ask(asker: Asker, method: str, path: str, body: str | None = None) -> tuple[str, Any]:
    """Sends a request. Raises NoAnswer for a transient failure, and ValueError if the request is rejected."""
    replica, response = await asker.ask(method, path, body, REQUEST_TIMEOUT, REQUEST_TIMEOUT / 5)
    if not response.is_success:
        raise ValueError(f"{replica}: {reason(response)}")
    return replica, response.json()
