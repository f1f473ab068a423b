"""Runs production-stack's routing logic and kvctrl's wrapper among simulated engines, without a network."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import itertools
import json
import os
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any
from unittest import mock

import httpx
from vllm_router.routers.routing_logic import RoundRobinRouter, SessionRouter  # type: ignore[import-not-found]

import kvctrl  # type: ignore[import-not-found]
from kvctrl import production_stack
from kvctrl._routing.prompt import Prompt  # type: ignore[import-not-found]
from kvctrl._routing.request_stats import AbortAwareMonitor  # type: ignore[import-not-found]
from stack_fleet import TOKENIZE_SPEED, Engine, State
from stack_traffic import RESPONSES, Request, body_for

SESSION_KEY = "x-session-id"
REROUTES = 1  # the wrapper's default

# In seconds:
ROUND_TRIP = 0.001  # of each call that the wrapper makes
STATS_WINDOW, SCRAPE_INTERVAL = 60, 30  # the router's defaults

CREATED, TOKEN = b'data: {"type":"response.created"}\n\n', b'data: {"delta":"x"}\n\n'
STREAM, JSON = {"content-type": "text/event-stream"}, {"content-type": "application/json"}
ANY_REQUEST = httpx.Request("GET", "http://engine")


@dataclass(frozen=True)
class Tokens:
    """Stands for the token IDs of a request."""

    request: Request

    def __len__(self) -> int:
        return self.request.length


class Workload:
    """The requests of a run.

    Handling real texts and token IDs would take most of a run's time. The text in a request's body is therefore only its number,
    which is its index in self.requests, and the simulated tokenizer returns that number as the only token ID.
    """

    def __init__(self, conversations: list[list[Request]]) -> None:
        self.conversations = conversations
        self.requests: list[Request] = []
        self.bodies: dict[Request, dict[str, Any]] = {}
        self._prompts: dict[int, Any] = {}
        for request in itertools.chain.from_iterable(conversations):
            self.add(request)

    def add(self, request: Request) -> None:
        if request not in self.bodies:
            self.bodies[request] = body_for(request.api, "", str(len(self.requests)))
            self.requests.append(request)

    @staticmethod
    def number(body: dict[str, Any]) -> int:
        if body.get("prompt"):
            return int(body["prompt"])
        messages = body.get("messages") or body["input"]
        return int(messages[-1]["content"])

    @contextlib.contextmanager
    def patched(self) -> Iterator[None]:
        """Patches the wrapper, so that it sees the prompt and the tokens that a request's number stands for."""
        patches: dict[str, Any] = {
            "_routing.prompt.Prompt.of": partial(self._describe, Prompt.of),
            "_routing.tokenizer.JsonTokens": lambda text: Tokens(self.requests[int(text[1:-1])]),
            "_routing.engine.Engine.wait_for": lambda engine, timeout, call: call,  # No call times out.
        }
        with contextlib.ExitStack() as stack:
            for name, value in patches.items():
                stack.enter_context(mock.patch(f"kvctrl.{name}", value))
            yield

    def _describe(self, prompt_of: Any, body: dict[str, Any], *scope: Any) -> Any:
        number = self.number(body)
        if number not in self._prompts:
            self._prompts[number] = prompt_of(self.requests[number].body(), *scope)
        return self._prompts[number]


class Network:
    """Answers the wrapper's calls, as kvctrl's client and as the HTTP client for the engines."""

    def __init__(self, workload: Workload, engines: list[Engine]) -> None:
        self._workload, self._engines = workload, {engine.url: engine for engine in engines}

    async def get(self, url: str, **_: object) -> httpx.Response:
        await asyncio.sleep(ROUND_TRIP)
        self._connect(url)
        return respond(200, b'{"data":[{"id":"sim"}]}')

    async def post(self, url: str, content: bytes, **_: object) -> httpx.Response:
        if self._connect(url).state is State.DRAINING:
            return respond(500, b"")
        number = self._workload.number(json.loads(content))
        request = self._workload.requests[number]
        await asyncio.sleep(ROUND_TRIP + request.length / TOKENIZE_SPEED)
        return respond(200, b'{"token_ids":[%d]}' % number)

    async def query(self, tokens: Tokens, *_: object, **__: object) -> Any:
        await asyncio.sleep(ROUND_TRIP)
        prefixes = {engine.name: engine.cpu.prefix(tokens.request) for engine in self._engines.values()}
        return kvctrl.Query(replica="simulated", instances={name: kvctrl.Reach(n, 0, n, n) for name, n in prefixes.items() if n})

    async def instance(self, url: str) -> str | None:
        return self._engines[url].name if url in self._engines else None

    async def is_suspect(self, url: str) -> bool:
        return False

    async def all_have_plugin(self) -> bool:
        return True

    async def has_mp_servers(self, **_: object) -> bool:
        return False

    def _connect(self, url: str) -> Engine:
        engine = self._engines[url[:url.index("/", len("http://"))]]
        if engine.state is State.DOWN:
            raise httpx.ConnectError("connection refused")
        return engine


@lru_cache(maxsize=16)
def respond(status: int, content: bytes) -> httpx.Response:
    return httpx.Response(status, content=content, request=ANY_REQUEST)


def new_instance(singleton: Any, *arguments: object) -> Any:
    """Creates a separate instance of one of the router's singleton classes, because a run can have several routers."""
    instance = object.__new__(singleton)
    instance.__init__(*arguments)
    return instance


def new_logic(policy: str, network: Network) -> Any:
    if policy == "roundrobin":
        return new_instance(RoundRobinRouter)
    if policy == "session":
        return new_instance(SessionRouter, SESSION_KEY)
    with (mock.patch.dict(os.environ, KVCTRL_ADDR="http://simulated"),
          mock.patch.object(production_stack, "AsyncClient", return_value=network),
          mock.patch.object(production_stack, "http_client", return_value=network)):
        logic = new_instance(production_stack.KvctrlRouter, SESSION_KEY)
    logic.max_instance_failover_reroute_attempts = REROUTES
    if policy == "history":  # As during an outage of kvctrl, it tokenizes nothing.
        logic.index = type("NoIndex", (type(logic.index),), {"is_down": True})(network)
    return logic


@dataclass
class Call:
    """One HTTP request to a router.

    At the first output, served is set to the engine and the number of cached tokens. It is set to None if the request fails.
    """

    simulated: Request
    headers: dict[str, str]
    scope: dict[str, str]
    served: asyncio.Future[tuple[Engine, int] | None]

    async def receive(self) -> None:
        await asyncio.Future()  # A client that disconnects cancels the handler instead.


class Router:
    """Does what the router's HTTP server does around its routing logic."""

    def __init__(self, policy: str, workload: Workload, engines: list[Engine]) -> None:
        self._workload, self._engines = workload, {engine.url: engine for engine in engines}
        self._logic = new_logic(policy, Network(workload, engines))
        self._is_async = inspect.iscoroutinefunction(self._logic.route_request)
        self._monitor = new_instance(AbortAwareMonitor, STATS_WINDOW)
        self._ids = itertools.count()
        self._scraped: set[str] = set()
        self._next_scrape = 0.0
        self._forward = production_stack.observed(self._process) if policy in ("wrapper", "history") else self._process

    async def handle(self, call: Call) -> None:
        """Returns when the response has ended, in whichever way."""
        now = asyncio.get_running_loop().time()
        endpoints = [engine for engine in self._engines.values() if engine.state is not State.UNLISTED]
        if now >= self._next_scrape:
            self._scraped = {engine.url for engine in endpoints if engine.state is not State.DOWN}
            self._next_scrape = now + SCRAPE_INTERVAL
        statistics = self._scraped, self._monitor.get_request_stats(now)
        for _ in range(1 + REROUTES):
            if self._is_async:
                url = await self._logic.route_request(endpoints, *statistics, call, self._workload.bodies[call.simulated])
            else:
                url = self._logic.route_request(endpoints, *statistics, call)
            stream = self._forward(call, b"", url)
            try:
                await anext(stream)
            except (ConnectionError, RuntimeError):
                endpoints = [engine for engine in endpoints if engine.url != url]
                continue
            with contextlib.suppress(ConnectionError):
                async for _ in stream:
                    pass
            return

    async def _process(self, call: Call, body: bytes, url: str) -> AsyncIterator[Any]:
        """Stands for the router's process_request. Like vLLM, an engine sends the headers of a stream at once, and others with the body."""
        now, engine, request_id = asyncio.get_running_loop().time, self._engines[url], next(self._ids)
        self._monitor.on_new_request(url, request_id, now())
        request = call.simulated
        status = engine.status(request)
        if status != 200:
            yield JSON, status
        elif request.streams:
            yield STREAM, status
            if request.api == RESPONSES:
                self._monitor.on_request_response(url, request_id, now())
                yield CREATED
            cached = await engine.prefill(request)
            if request.api != RESPONSES:
                self._monitor.on_request_response(url, request_id, now())
            call.served.set_result((engine, cached))
            yield TOKEN
            await engine.decode(request)
        else:
            cached = await engine.prefill(request)
            await engine.decode(request)
            yield JSON, status
            self._monitor.on_request_response(url, request_id, now())
            call.served.set_result((engine, cached))
            yield b"{}"
        self._monitor.on_request_complete(url, request_id, now())
