"""Reads the outcome of each attempt from its response, as the router forwards it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Any

from .attempt import Attempt, Phase
from .request_stats import current_request

# The router's process_request. It yields the response's headers and status, and then its body.
Forward = Callable[..., AsyncGenerator[Any, None]]

NOT_IMPLEMENTED = 501  # such as embeddings from a model that generates text
CLIENT_CLOSED_REQUEST = 499
BAD_GATEWAY = 502
CRASHED = b'{"error":{"message":"The engine exited before it responded.","type":"BadGateway","code":502}}'
PREAMBLE = "response.created", "response.queued", "response.in_progress", "ping"  # events that do not wait for the prefill
MAX_EVENT_BYTES = 16 << 20  # response.created repeats the request's instructions and tools.


class EngineFailed(RuntimeError):
    """Makes the router fail over, which it otherwise does only if a connection fails."""


def announce(request: Any, attempt: Attempt) -> None:
    """Hands an attempt to the observer, which the router calls before it awaits anything else.

    A program that uses only the routing logic has no observer, so its requests are taken to be served.
    """
    def assume_served() -> None:
        attempt.accepted()
        attempt.end()

    assumption = asyncio.get_running_loop().call_soon(assume_served)  # The observer cancels it.
    request.kvctrl_attempt = attempt, assumption


def observed(forward: Forward) -> Forward:
    """Wraps process_request, so that it reports to the attempts."""
    def observer(request: Any, *arguments: Any, **options: Any) -> AsyncGenerator[Any, None]:
        response = forward(request, *arguments, **options)
        if not hasattr(request, "kvctrl_attempt"):  # The client has named its engine.
            return response
        attempt, assumption = request.kvctrl_attempt
        assumption.cancel()
        return follow(request, attempt, response)

    return observer


async def follow(request: Any, attempt: Attempt, response: AsyncGenerator[Any, None]) -> AsyncGenerator[Any, None]:
    """Passes a response on, and ends the attempt with it."""
    handler = asyncio.current_task()
    assert handler

    def on_handler_done(_: object) -> None:  # The router does not close a stream that its client has left.
        attempt.abandoned()
        attempt.end()

    handler.add_done_callback(on_handler_done)
    try:
        reader = Reader(attempt)
        beginning: list[Any] = [({}, CLIENT_CLOSED_REQUEST)]
        with until_disconnect(request, handler):
            beginning = await read_beginning(attempt, reader, response)
        for item in beginning:
            yield item
        async for chunk in response:
            reader.read(chunk)
            yield chunk
    except Exception:
        attempt.end()
        attempt.engine.doubt(asyncio.get_running_loop().time())
        counted = current_request.get(None)
        if counted:
            counted.abandon()
        raise
    finally:
        on_handler_done(handler)
        await response.aclose()


async def read_beginning(attempt: Attempt, reader: Reader, response: AsyncGenerator[Any, None]) -> list[Any]:
    """Returns a response's head and its first chunk, or raises an exception to make the router fail over.

    It holds the head back until the first chunk, because the router cannot fail over once it has received the head.
    """
    try:
        headers, status = await anext(response)
        reader.read_head(headers.get("content-type", ""), status)
        chunk = await anext(response, b"")
    except Exception as e:
        was_sent = not hasattr(e, "os_error")  # Only aiohttp's errors from connecting have it.
        if was_sent and await attempt.has_crashed_engine():
            return [({"content-type": "application/json"}, BAD_GATEWAY), CRASHED]
        raise
    reader.read(chunk)
    if reader.failure and attempt.can_fail_over and not await attempt.has_crashed_engine():
        async for _ in response:  # The router counts the error when the response ends.
            pass
        raise EngineFailed(reader.failure)
    return [(headers, status), chunk]


@contextlib.contextmanager
def until_disconnect(request: Any, handler: asyncio.Task[Any]) -> Iterator[None]:
    """Leaves the block if the client disconnects, which the router notices only once it has a response."""
    has_left = False

    async def watch() -> None:
        nonlocal has_left
        while (await request.receive())["type"] != "http.disconnect":
            pass
        has_left = True
        handler.cancel()

    watcher = asyncio.create_task(watch())
    try:
        yield
    except asyncio.CancelledError:
        if not has_left:
            raise
        if sys.version_info >= (3, 11):
            handler.uncancel()
    finally:
        watcher.cancel()


class Reader:
    """Reads a response until its outcome is clear: an error, or the first output."""

    def __init__(self, attempt: Attempt) -> None:
        self.failure = ""
        self._attempt = attempt
        self._line = bytearray()

    def read_head(self, content_type: str, status: int) -> None:
        if status >= 300:
            self._read_error(status)
        elif not content_type.startswith("text/event-stream"):
            self._attempt.accepted()

    def read(self, chunk: bytes) -> None:
        if self._attempt.phase is not Phase.WAITING:
            return
        *ends, rest = chunk.split(b"\n")
        for end in ends:
            line = self._line + end
            self._line = bytearray()
            if line.startswith(b"data:") and self._attempt.phase is Phase.WAITING:
                self._read_event(line.removeprefix(b"data:"))
        self._line += rest
        if len(self._line) > MAX_EVENT_BYTES:
            self._attempt.accepted()

    def _read_event(self, data: bytearray) -> None:
        try:
            event = json.loads(data)
        except (ValueError, RecursionError):
            event = None
        fields = event if isinstance(event, dict) else {}
        if fields.get("error") or fields.get("type") in ("error", "response.failed"):
            self._read_error(status_of(fields.get("error")))
        elif fields.get("type") not in PREAMBLE:
            self._attempt.accepted()

    def _read_error(self, status: int) -> None:
        if status >= 500 and status != NOT_IMPLEMENTED:
            self.failure = f"status {status}"
        self._attempt.end()


def status_of(error: Any) -> int:
    """Returns the HTTP status that an error in a stream stands for. The messages API has types instead of codes."""
    fields = error if isinstance(error, dict) else {}
    code = fields.get("code")
    if isinstance(code, int):
        return code
    return 400 if fields.get("type") == "invalid_request_error" else 500
