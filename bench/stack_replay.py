"""Replays workloads through production-stack's routing logic and kvctrl's wrapper, in virtual time.

It needs a Python with the router and kvctrl's client. Each line of its input is a Run in JSON, and it prints the figures of each.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import itertools
import json
import logging
import os
import random
import sys
from dataclasses import dataclass
from functools import cache, lru_cache
from types import SimpleNamespace
from typing import Any
from unittest import mock

from vllm_router.routers.routing_logic import RoundRobinRouter, SessionRouter  # type: ignore[import-not-found]
from vllm_router.stats.request_stats import RequestStatsMonitor  # type: ignore[import-not-found]

from kvctrl import Query, Reach  # type: ignore[import-not-found]
from kvctrl._routing.index import Index  # type: ignore[import-not-found]
from kvctrl._routing.prompt import Prompt  # type: ignore[import-not-found]
from kvctrl.production_stack import KvctrlRouter  # type: ignore[import-not-found]
from stack_fleet import TOKENIZE_SPEED, Engine, Request, VirtualLoop, read_conversations

ENGINES = 4
SESSION_KEY = "x-session-id"

# In seconds:
WARM_UP = 15 * 60
ROUND_TRIP = 0.001  # of each call that the wrapper makes
THINK_TIME = 1  # the least time from a turn's first token to the next turn
DECODE_TIME = 5
STATS_WINDOW = 60  # the router's default


@dataclass(frozen=True)
class Run:
    workload: str  # the path of a file from routerbench
    chunk_tokens: int
    minutes: int  # that are measured after the warm-up
    cpu_gib: int
    policy: str  # wrapper, history, session or roundrobin
    sessions: bool  # Clients send session IDs.
    routers: int = 1
    restart: bool = False  # at the end of the warm-up


@dataclass(frozen=True)
class Tokens:
    """Stands for the token IDs of a request."""

    request: Request

    def __len__(self) -> int:
        return self.request.length


class Network:
    """Answers the wrapper's calls: as its tokenizer, as kvctrl's client, and as the HTTP client for health checks."""

    def __init__(self, engines: list[Engine]) -> None:
        self._engines = engines
        self._names = {engine.url: engine.name for engine in engines}

    async def tokens(self, engines: Any, request: Any, *_: object) -> Tokens:
        await asyncio.sleep(ROUND_TRIP + request.simulated.length / TOKENIZE_SPEED)
        return Tokens(request.simulated)

    async def query(self, tokens: Tokens, *_: object, **__: object) -> Query:
        await asyncio.sleep(ROUND_TRIP)
        prefixes = {engine.name: engine.cpu.prefix(tokens.request) for engine in self._engines}
        return Query(replica="simulated", instances={name: Reach(n, 0, n, n) for name, n in prefixes.items() if n})

    async def get(self, url: str) -> Any:
        await asyncio.sleep(ROUND_TRIP)
        return SimpleNamespace(is_server_error=False)

    async def instance(self, url: str) -> str:
        return self._names[url]

    async def is_suspect(self, url: str) -> bool:
        return False

    async def all_have_plugin(self) -> bool:
        return True


class NoIndex(Index):
    """Leaves the wrapper with its history, as during an outage. It then tokenizes nothing."""

    is_down = True


def new_instance(singleton: Any, *arguments: object) -> Any:
    instance = object.__new__(singleton)
    instance.__init__(*arguments)
    return instance


class Router:
    """Does what the router's HTTP server does around its routing logic."""

    def __init__(self, run: Run, engines: list[Engine]) -> None:
        self._run, self._engines = run, {engine.url: engine for engine in engines}
        self._monitor = new_instance(RequestStatsMonitor, STATS_WINDOW)
        self._ids = itertools.count()
        if run.policy == "roundrobin":
            self._logic = new_instance(RoundRobinRouter)
        elif run.policy == "session":
            self._logic = new_instance(SessionRouter, SESSION_KEY)
        else:
            self._logic, network = new_instance(KvctrlRouter, SESSION_KEY), Network(engines)
            self._logic.engines = self._logic.tokenizer = network
            self._logic.index = {"wrapper": Index, "history": NoIndex}[run.policy](network)

    async def serve(self, request: Request) -> int:
        """Returns at the first token, with the number of tokens that were cached."""
        loop, request_id = asyncio.get_running_loop(), next(self._ids)
        http_request = SimpleNamespace(headers={SESSION_KEY: str(request.session)} if self._run.sessions else {}, simulated=request)
        arguments = [list(self._engines.values()), {}, self._monitor.get_request_stats(loop.time()), http_request]
        if inspect.iscoroutinefunction(self._logic.route_request):
            url = await self._logic.route_request(*arguments, {"model": "sim", "simulated": request})
        else:
            url = self._logic.route_request(*arguments)
        self._monitor.on_new_request(url, request_id, loop.time())
        cached = await self._engines[url].prefill(request)
        self._monitor.on_request_response(url, request_id, loop.time())
        loop.call_later(DECODE_TIME, self._monitor.on_request_complete, url, request_id, loop.time() + DECODE_TIME)
        return cached


async def replay(run: Run, conversations: list[list[Request]]) -> dict[str, float]:
    now, engines = asyncio.get_running_loop().time, [Engine(number, run.cpu_gib) for number in range(ENGINES)]
    before = [Router(run, engines) for _ in range(run.routers)]
    after = [Router(run, engines) for _ in before] if run.restart else before
    end = WARM_UP + 60 * run.minutes
    measured: list[tuple[float, int, int]] = []  # the wait, the cached tokens and all tokens of each request

    async def converse(turns: list[Request]) -> None:
        balancer, earliest = random.Random(turns[0].session), 0.0
        for request in itertools.takewhile(lambda request: request.arrival <= end, turns):
            await asyncio.sleep(max(request.arrival, earliest) - now())
            sent = now()
            cached = await balancer.choice(after if sent >= WARM_UP else before).serve(request)
            if request.arrival >= WARM_UP:
                measured.append((now() - sent, cached, request.length))
            earliest = now() + THINK_TIME

    await asyncio.gather(*(converse(turns) for turns in conversations if turns[0].arrival <= end))
    waits, hits, lengths = zip(*sorted(measured))
    p90 = waits[len(waits) * 9 // 10]
    return {"requests_per_second": len(waits) / (end - WARM_UP), "hit_rate": sum(hits) / sum(lengths), "wait_p90_seconds": p90}


@lru_cache(maxsize=1)
def read_workload(path: str, chunk_tokens: int) -> tuple[list[list[Request]], Any]:
    """Returns the conversations, and a function for the wrapper's hashes of a request. Repeating those in every run would take most of its time."""
    describe = Prompt.of
    return read_conversations(path, chunk_tokens), cache(lambda request: describe(request.body()))


def measure(run: Run) -> dict[str, float]:
    conversations, prompt_of = read_workload(run.workload, run.chunk_tokens)
    with contextlib.closing(VirtualLoop()) as loop, mock.patch.object(Prompt, "of", lambda body: prompt_of(body["simulated"])):
        return loop.run_until_complete(replay(run, conversations))


def main() -> None:
    os.environ["KVCTRL_ADDR"] = "http://127.0.0.1"  # required, but Network replaces the client
    logging.disable(logging.INFO)
    gc.freeze()  # The collector would otherwise scan the router's modules again and again.
    for line in sys.stdin:
        print(json.dumps(measure(Run(**json.loads(line)))), flush=True)


if __name__ == "__main__":
    main()
