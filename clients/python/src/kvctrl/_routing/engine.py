"""What the wrapper knows about an engine, and whether it is alive."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Coroutine
from typing import Any

import httpx

from .._deadline import Deadline, T
from .health import Record
from .history import History
from .load import Load
from .log import logger

# In seconds:
CHECK_INTERVAL = 1.0
CHECK_TIMEOUT = 3.0

MAX_TIMEOUTS = 4  # A call to a busy engine waits for at most this many timeouts in a row.


class Engine:
    """One of the router's endpoints. The times are those of the event loop.

    Its health check is GET /health, which vLLM answers without an API key, and however long its queue is.
    """

    def __init__(self, url: str, http: httpx.AsyncClient) -> None:
        self.url = url
        self.load = Load()
        self.history = History()
        self.record = Record(url)
        self.offered_at = -math.inf  # when the router last named it as a candidate
        self.last_turn = 0  # the number of the last call that asked it for a prompt's tokens
        self.answered_at = -math.inf  # when it last returned tokens
        self.lacks_render_until = -math.inf
        self.is_in_index = False  # kvctrl has named it in the result of a lookup.
        self.is_down = False  # It has failed its last check.
        self._http = http
        self._checked_at = -math.inf
        self._check: asyncio.Task[None] | None = None

    async def wait_for(self, timeout: float, call: Coroutine[Any, Any, T]) -> T:
        """Returns the result of a call to the engine, or raises TimeoutError.

        An engine that answers other calls meanwhile is only busy, so it gets more time.
        """
        task = asyncio.create_task(call)
        now = asyncio.get_running_loop().time
        try:
            for _ in range(MAX_TIMEOUTS):
                began = now()
                if await Deadline(timeout).wait([task]):
                    return task.result()
                if self.answered_at < began:
                    break
            raise TimeoutError(f"no response within {timeout:.1f} s")
        finally:
            task.cancel()

    def has_responded_since(self, when: float) -> bool:
        return self._checked_at >= when and not self.is_down

    def check(self, now: float) -> asyncio.Task[None] | None:
        """Returns the health check that is running, or starts one. It returns None if the last result is still fresh."""
        if self._check is None and now - self._checked_at >= CHECK_INTERVAL:
            self._check = asyncio.create_task(self._run_check())
        return self._check

    def doubt(self, now: float) -> None:
        """Checks the engine at once, because a call to it has failed."""
        if not self.is_down:
            self._checked_at = -math.inf
            self.check(now)

    async def is_alive(self) -> bool:
        """Checks the engine now. A check that is already running could have been answered before a crash."""
        if self._check:
            await asyncio.wait([self._check])
        self.doubt(asyncio.get_running_loop().time())
        if self._check:
            await asyncio.wait([self._check])
        return not self.is_down

    def close(self) -> None:
        if self._check:
            self._check.cancel()

    async def _run_check(self) -> None:
        try:
            response = await self.wait_for(CHECK_TIMEOUT, self._http.get(f"{self.url}/health"))
            failure = f"status {response.status_code}" if response.is_server_error else ""
        except TimeoutError as e:
            failure = str(e)
        except Exception as e:
            failure = f"{type(e).__name__}: {e}"
            self.history.clear()  # The process is gone, and so is its GPU cache. One that is only slow keeps it.
        if failure and not self.is_down:
            logger.warning("avoiding %s, which has failed its health check: %s", self.url, failure)
        elif self.is_down and not failure:
            logger.warning("%s has passed its health check again", self.url)
        self.is_down = bool(failure)
        self._checked_at = asyncio.get_running_loop().time()
        self._check = None
