"""Fake replicas that need no sockets, and a virtual clock."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import httpx

import kvctrl

# Tests run in asyncio's debug mode, which reports everything that a busy machine delays.
logging.getLogger("asyncio").setLevel(logging.ERROR)

FOREVER = 60.0  # a deadline that no test waits for

Behaviour = Callable[[httpx.Request], Awaitable[httpx.Response]]


def says(body: Any, status: int = 200, **headers: str) -> Behaviour:
    """Returns a handler with a fixed response. Underscores in the names of headers become hyphens."""
    http_headers = {name.replace("_", "-"): value for name, value in headers.items()}

    async def answer(request: httpx.Request) -> httpx.Response:
        return httpx.Response(status, json=body, headers=http_headers)

    return answer


def found(instance: str) -> Behaviour:
    """Returns a handler for /lookup that finds one chunk on the instance."""
    return says({"event_id": "Lookup1", "layout_info": {instance: ["LocalCPUBackend", 256]}})


async def hangs(request: httpx.Request) -> httpx.Response:
    await asyncio.Event().wait()
    raise AssertionError


async def gone(request: httpx.Request) -> httpx.Response:
    raise httpx.ConnectError("connection refused")


class VirtualTime:
    """Makes the running event loop skip to its next timer instead of waiting.

    To simulate work that blocks the loop, add its duration to the attribute now.
    """

    def __init__(self) -> None:
        loop: Any = asyncio.get_running_loop()
        self.now = loop.time()
        real_select = loop._selector.select

        def select_without_waiting(timeout: float | None) -> Any:
            if timeout is None:  # There is no timer to skip to.
                return real_select(None)
            self.now += timeout
            return real_select(0)

        loop.time = lambda: self.now
        loop._selector.select = select_without_waiting

    async def block(self, seconds: float) -> None:
        """Gives the loop a backlog: for this long, each of its iterations takes 20 ms."""
        for _ in range(round(seconds / 0.02)):
            self.now += 0.02
            await asyncio.sleep(0)


class Fleet:
    """Fake replicas, each named by a letter and with a handler of its own. It records their requests."""

    def __init__(self, **behaviours: Behaviour) -> None:
        self.behaviours = behaviours
        self.asked: list[httpx.Request] = []

    async def handle(self, request: httpx.Request) -> httpx.Response:
        self.asked.append(request)
        return await self.behaviours[request.url.host](request)

    def client(self, **settings: Any) -> kvctrl.AsyncClient:
        settings = {"deadline": FOREVER, "hedge_after": FOREVER} | settings
        urls = [f"http://{name}" for name in self.behaviours]
        http = httpx.AsyncClient(transport=httpx.MockTransport(self.handle))
        return kvctrl.AsyncClient(urls, http=http, **settings)

    def hosts(self) -> str:
        """Returns the replicas that have received a request since the last call, in order, such as "aab"."""
        hosts = "".join(request.url.host for request in self.asked)
        self.asked.clear()
        return hosts

    def body(self) -> Any:
        """Returns the body of the latest request."""
        return json.loads(self.asked[-1].content)
