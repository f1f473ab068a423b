"""Runs the router wrapper in virtual time, against a fake kvctrl replica and fake engines.

It uses the modules of production-stack's router if they are installed, and otherwise those in stand_in.

Engines are named by single letters, so a string such as "ab" is a set of engines.

A response script says what an engine does with a request. It is a list that begins with the HTTP status. Each further
item is a step: bytes are sent, a number is a pause in seconds, an exception is raised, and CRASH makes the engine fail
its health checks. For example, [200, 0.5, TOKEN] sends a token after half a second.
"""

from __future__ import annotations

import asyncio
import importlib.util
import json
import logging
import os
import sys
import unittest
from collections import Counter
from collections.abc import AsyncGenerator
from types import SimpleNamespace
from typing import Any, NamedTuple
from unittest import mock

import httpx

from fakes import VirtualTime, hangs

if importlib.util.find_spec("vllm_router") is None:
    sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "stand_in"))

from kvctrl import production_stack
from kvctrl._routing.forwarding import EngineFailed, observed
from kvctrl._routing.request_stats import AbortAwareMonitor

__all__ = ["CHAT", "CHATS", "CRASH", "TOKEN", "AbortAwareMonitor", "RouterTest", "chat", "hit", "url"]

logging.getLogger("kvctrl").addHandler(logging.NullHandler())

CHATS = "/v1/chat/completions"
CHAT = {"messages": [{"role": "user", "content": "hello"}]}  # too short for the history
TOKEN = b'data: {"choices":[{"delta":{"content":"x"}}]}\n\n'
CRASH = object()  # The engine fails its health check from then on.


def url(engine: str) -> str:
    return f"http://{engine}:8000"


def hit(tokens: int, on_disk: int = 0) -> dict[str, int]:
    """Returns an engine's entry in a response to /query. The last on_disk of its tokens are not in memory."""
    return {"longest_matched": tokens, "gpu": 0, "cpu": tokens - on_disk, "disk": tokens}


def chat(conversation: int, turn: int = 0) -> dict[str, Any]:
    """Returns a turn of a conversation, with about 5,000 tokens."""
    opening = {"role": "user", "content": f"{conversation:10}" * 2000}
    exchange = [{"role": "assistant", "content": "Yes."}, {"role": "user", "content": "Go on. " * 200}]
    return {"messages": [opening] + exchange * turn}


class Reply(NamedTuple):
    engine: str
    status: int
    body: bytes


class RouterTest(unittest.IsolatedAsyncioTestCase):
    """A router with the engines a, b and c, which are idle and have empty caches.

    A test describes its situation by changing the attributes that reset sets.
    """

    async def asyncSetUp(self) -> None:
        # Debug mode records a traceback for every timer, which would take most of the tests' time.
        asyncio.get_running_loop().set_debug(False)
        self.clock = VirtualTime()
        self.reset()

    def reset(self) -> None:
        self.endpoints = [SimpleNamespace(url=url(name)) for name in "abc"]
        self.stats = {
            url(name): SimpleNamespace(qps=0, in_prefill_requests=0, in_decoding_requests=0) for name in "abc"
        }
        self.prompt_tokens = 5000  # With 0, the engines reject every request for tokens.

        # What kvctrl reports.
        self.found: dict[str, Any] = {}  # the hit of each engine
        self.status = 200  # of /query. With 0, kvctrl hangs.
        self.found_tags: dict[str, str] | None = None  # A query with other tags finds nothing.
        self.has_plugin = False
        self.has_mp_servers = False
        self.registered = "abc"
        self.suspect = ""  # /instances lists these engines as suspect.
        self.unavailable = ""  # /query lists these as unavailable.

        # How the engines behave.
        self.render_status = 200
        self.adapters = {"sql": "/adapters/sql"}
        self.dead = ""  # These engines refuse connections.
        self.frozen = ""  # These hang in health checks and in requests for tokens.
        self.slow = ""  # These hang in requests for tokens, but pass health checks.
        self.crashed = ""  # These fail health checks.
        self.draining = ""  # These pass health checks, and respond to everything else with 500.
        self.seconds_per_call = 0.0  # If it is set, each engine handles one call at a time.
        self.busy = {name: asyncio.Lock() for name in "abc"}
        self.responses: dict[str, list[Any]] = {name: [200, TOKEN] for name in "abcd"}  # each engine's response script

        # What the router has sent.
        self.attempts: list[str] = []  # the engines to which it has forwarded a request
        self.queries: list[Any] = []  # the bodies of its lookups in kvctrl
        self.tokenized: list[httpx.Request] = []  # its requests for tokens
        self.start()

    def respond_with(self, script: list[Any]) -> None:
        """Gives all engines the same response script."""
        self.responses = dict.fromkeys("abcd", script)

    def start(self, threshold: int | None = 2000) -> None:
        """Replaces the router with a new one, which has no history."""
        # The constructor creates two HTTP clients: the first for kvctrl, and the second for the engines.
        clients = [httpx.AsyncClient(transport=httpx.MockTransport(handler)) for handler in (self.replica, self.engine)]
        self.router = object.__new__(production_stack.KvctrlRouter)  # The real base class is a singleton.
        with (
            mock.patch.dict(os.environ, KVCTRL_ADDR="http://replica"),
            mock.patch.object(production_stack, "http_client", side_effect=clients),
        ):
            production_stack.KvctrlRouter.__init__(
                self.router, session_key="x-user", kv_aware_threshold=threshold, lmcache_controller_port=9000
            )
        self.router.start_kv_manager()
        self.addAsyncCleanup(self.router.aclose)

    async def replica(self, request: httpx.Request) -> httpx.Response:
        """Handles /instances and /query as a kvctrl replica."""
        if not self.status:
            await hangs(request)
        for _ in range(10):  # Like a real request, it takes several iterations of the event loop.
            await asyncio.sleep(0)
        if request.url.path == "/instances":
            return httpx.Response(200, json={"instances": [self.instance(name) for name in self.registered]})
        query = json.loads(request.content)
        self.queries.append(query)
        found = self.found if query.get("tags") == self.found_tags else {}
        return httpx.Response(self.status, json={"instances": found, "unavailable": list(self.unavailable)})

    def instance(self, name: str) -> dict[str, Any]:
        """Returns an engine's entry in a response to /instances."""
        if self.has_mp_servers:
            return {"instance_id": name, "ip": name, "http_port": 1}
        liveness = "suspect" if name in self.suspect else "alive"
        worker = {"ip": name, "port": 1, "liveness": liveness, "plugin": self.has_plugin}
        return {"instance_id": name, "workers": [worker]}

    async def engine(self, request: httpx.Request) -> httpx.Response:
        """Handles the wrapper's own requests to an engine: health checks, model lists and requests for tokens."""
        name, path = request.url.host, request.url.path
        if name in self.dead:
            raise httpx.ConnectError("connection refused")
        if name in self.frozen or (name in self.slow and path != "/health"):
            await hangs(request)
        if self.seconds_per_call:
            async with self.busy[name]:
                await asyncio.sleep(self.seconds_per_call)
        if path == "/health":
            return httpx.Response(503 if name in self.crashed else 200)
        if name in self.draining:
            return httpx.Response(500)
        if path == "/v1/models":
            return self.list_models(request)
        return self.tokenize(request)

    def list_models(self, request: httpx.Request) -> httpx.Response:
        base_model = {"id": "llama", "root": "/llama", "parent": None}
        adapters = [{"id": name, "root": root, "parent": "llama"} for name, root in self.adapters.items()]
        status = 200 if request.headers.get("authorization") == "Bearer key" else 401
        return httpx.Response(status, json={"data": [base_model, *adapters]})

    def tokenize(self, request: httpx.Request) -> httpx.Response:
        """Handles /tokenize and /render. Every prompt has the tokens 0 to prompt_tokens - 1."""
        path = request.url.path
        self.tokenized.append(request)
        tokens = list(range(self.prompt_tokens))
        if not tokens:
            return httpx.Response(400)
        if path == "/tokenize":
            return httpx.Response(200, json={"count": len(tokens), "tokens": tokens, "token_strs": None})
        # The other fields only look like the prompt's tokens, and the wrapper must skip them.
        rendered = {"request_id": '"token_ids":[0]', "token_ids": tokens, "sampling_params": {"stop_token_ids": [1]}}
        if path == "/v1/completions/render":  # This route returns a batch of prompts.
            return httpx.Response(self.render_status, json=[rendered, {"token_ids": [2]}])
        return httpx.Response(self.render_status, json=rendered)

    async def process_request(self, request: Any, name: str) -> AsyncGenerator[Any, None]:
        """Plays an engine's response script. Like the router's function, it yields headers and status, then chunks."""
        self.attempts.append(name)
        response: list[Any] = [500, b"{}"] if name in self.draining else self.responses[name]
        status, *steps = response
        content_type = "text/event-stream" if status == 200 else "application/json"
        yield {"content-type": content_type}, status
        for step in steps:
            if isinstance(step, Exception):
                raise step
            if step is CRASH:
                self.crashed += name
            elif isinstance(step, bytes):
                yield step
            else:
                await asyncio.sleep(step)

    async def send(
        self, body: dict[str, Any] = CHAT, user: str = "", path: str = CHATS, patience: float = 1e6
    ) -> Reply:
        """Routes and forwards a request as the router does, with failover.

        The client disconnects if it has no response after patience seconds.
        """

        async def receive() -> dict[str, str]:
            await asyncio.sleep(patience)
            return {"type": "http.disconnect"}

        headers = {"x-user": user, "authorization": "Bearer key"}
        request = SimpleNamespace(headers=headers, scope={"path": path}, receive=receive)
        endpoints = self.endpoints
        max_attempts = 1 + self.router.max_instance_failover_reroute_attempts
        for attempt in range(1, max_attempts + 1):
            chosen_url = await self.router.route_request(endpoints, {}, self.stats, request, {"model": "llama"} | body)
            name = httpx.URL(chosen_url).host
            response = observed(self.process_request)(request, name)
            try:
                _, status = await anext(response)
                break
            except (EngineFailed, ConnectionError):
                endpoints = [endpoint for endpoint in endpoints if endpoint.url != url(name)]
                if attempt == max_attempts or not endpoints:
                    raise
        return Reply(name, status, b"".join([chunk async for chunk in response]))

    async def route(self, body: dict[str, Any] = CHAT, user: str = "", path: str = CHATS) -> str:
        """Sends a request, and returns the name of the engine that has served it."""
        return (await self.send(body, user, path)).engine

    async def spread(self, requests: int = 9, user: str = "") -> Counter[str]:
        """Routes requests that do not overlap, and counts them by engine."""
        return Counter([await self.route(user=user) for _ in range(requests)])

    async def burst(self, requests: int) -> Counter[str]:
        """Routes concurrent requests, and counts them by engine."""
        return Counter(await asyncio.gather(*(self.route() for _ in range(requests))))

    async def choose(self, body: dict[str, Any], path: str = CHATS) -> str:
        """Returns the URL that the router chooses for a request, without forwarding the request."""
        request = SimpleNamespace(headers={}, scope={"path": path})
        return await asyncio.create_task(self.router.route_request(self.endpoints, {}, self.stats, request, body))
