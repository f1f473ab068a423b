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
    async def answer(request: httpx.Request) -> httpx.Response:
        return httpx.Response(status, json=body, headers={name.replace("_", "-"): value for name, value in headers.items()})

    return answer


def found(instance: str) -> Behaviour:
    return says({"event_id": "Lookup1", "layout_info": {instance: ["LocalCPUBackend", 256]}})


async def hangs(request: httpx.Request) -> httpx.Response:
    await asyncio.Event().wait()
    raise AssertionError


async def gone(request: httpx.Request) -> httpx.Response:
    raise httpx.ConnectError("connection refused")


class VirtualTime:
    """Makes the running event loop skip to its next timer instead of waiting. Adding to now stands for work that blocks the loop."""

    def __init__(self) -> None:
        loop: Any = asyncio.get_running_loop()
        self.now, select = loop.time(), loop._selector.select

        def skip(timeout: float | None) -> Any:
            self.now += timeout or 0
            return select(timeout and 0)

        loop.time, loop._selector.select = lambda: self.now, skip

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
        return kvctrl.AsyncClient(
            [f"http://{name}" for name in self.behaviours], http=httpx.AsyncClient(transport=httpx.MockTransport(self.handle)), **settings
        )

    def hosts(self) -> str:
        """Returns the replicas that have received a request since the last call, in order, such as "aab"."""
        hosts = "".join(request.url.host for request in self.asked)
        self.asked.clear()
        return hosts

    def body(self) -> Any:
        return json.loads(self.asked[-1].content)
