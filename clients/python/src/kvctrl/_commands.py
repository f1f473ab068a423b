"""Commands for in-process engines, and their retries."""

from __future__ import annotations

import asyncio
import json
import struct
import time
import uuid
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import httpx

from ._answers import Answer, NoAnswer
from ._ask import Asker, reason
from ._tokens import Tokens, as_json

CPU = "local_cpu"
DEADLINE = 120.0  # seconds; longer than a replica waits for an engine by default
HEDGE_AFTER = 5.0  # seconds after which a replica may be frozen, so that the next one gets the request too
FIRST_PAUSE, LONGEST_PAUSE = 0.1, 1.0  # seconds between two rounds through the replicas
FINISHED = ("done", "partial", "failed", "timed_out", "interrupted")


@dataclass(frozen=True)
class CommandResult(Answer):
    """The result of a move, pin, clear, compress or decompress.

    event_id: identifies the operation. Pass it to the same call again to retry without running the command twice
    num_tokens: how many tokens the engine acted on
    warnings: side effects and doubts, such as memory that stays in use until the engine restarts
    remaining_chunks: how many chunks a clear or move has left at the source
    replayed: an earlier request with this event_id ran the command. That may be an earlier attempt of this call
    code: kvctrl's error code, if it gave one. After unknown_outcome, interrupted or timeout, the command may have run
    """

    event_id: str = ""
    num_tokens: int = 0
    warnings: tuple[str, ...] = ()
    remaining_chunks: int = 0
    replayed: bool = False
    code: str = ""


async def run_command(
    asker: Asker, path: str, fields: Mapping[str, object], tokens: Tokens | None, event_id: str | None, deadline: float
) -> CommandResult:
    """Sends a command until a replica gives its outcome. Every attempt has the same event_id, so it runs at most once."""
    event_id = event_id or str(uuid.uuid4())
    try:
        prompt = {} if tokens is None else {"tokens": json.loads(as_json(tokens))}
        body = json.dumps({"event_id": event_id, **fields, **prompt})
    except (TypeError, ValueError, struct.error) as e:
        return CommandResult(error=f"{type(e).__name__}: {e}", event_id=event_id)

    end, pause = time.monotonic() + deadline, FIRST_PAUSE
    while True:
        try:
            replica, response = await asker.ask("POST", path, body, end - time.monotonic(), HEDGE_AFTER, is_final=has_outcome, probe=False)
            return result_of(replica, response, event_id)
        except NoAnswer as e:
            if time.monotonic() + pause >= end:
                error = f"{e}; the command may still run, so retry it only with event_id={event_id!r}"
                return CommandResult(error=error, event_id=event_id, code="unknown_outcome")
        await asyncio.sleep(pause)
        pause = min(2 * pause, LONGEST_PAUSE)


def has_outcome(response: httpx.Response) -> bool:
    """Reports whether a retry would change nothing. An engine's failure has the same HTTP status as a proxy's, but
    comes with the status of the finished operation."""
    return response.status_code not in (429, 502, 503, 504) or fields_of(response).get("status") in FINISHED


def result_of(replica: str, response: httpx.Response, event_id: str) -> CommandResult:
    fields = fields_of(response)
    if response.is_success and "num_tokens" in fields:
        error = ""
    elif "detail" in fields and fields.get("code") != "not_found":
        error = f"{replica}: {response.status_code} {fields['detail']}"  # in full, because it ends with the advice
    else:
        error = f"{replica}: {reason(response)}"
    return CommandResult(
        error=error,
        replica=replica,
        event_id=event_id,
        num_tokens=fields.get("num_tokens", 0),
        warnings=tuple(fields.get("warnings", ())),
        remaining_chunks=fields.get("remaining_chunks", 0),
        replayed=response.headers.get("Idempotent-Replayed") == "true",
        code=fields.get("code", ""),
    )


def fields_of(response: httpx.Response) -> dict[str, Any]:
    """Returns the response's JSON object, or an empty one for anything else, such as a proxy's error page."""
    try:
        body = response.json()
    except ValueError:
        return {}
    return body if isinstance(body, dict) else {}
