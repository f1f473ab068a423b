"""Replays workloads through production-stack's routing logic and kvctrl's wrapper, in virtual time.

It needs a Python with the router and kvctrl's client. Each line of its input is a Run in JSON, and it prints the figures of each.
"""

from __future__ import annotations

import asyncio
import gc
import itertools
import json
import logging
import random
import sys
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from stack_fleet import EVENTS, Engine
from stack_router import SESSION_KEY, Call, Router, Workload
from stack_traffic import CHATS, GENERATORS, Request, read_conversations, unique_request
from virtual_loop import VirtualLoop

ENGINES = 4

# In seconds:
THINK_TIME = 1  # the least time from a turn's first token to the next turn
BACKOFF = 0, 0.5, 1  # before each of a client's attempts, as in OpenAI's SDK
GENERATED_SECONDS = 15 * 60  # the length of a generated workload


@dataclass(frozen=True)
class Run:
    workload: str  # the path of a file from routerbench, or a generator and its seed, such as assistant-1
    chunk_tokens: int
    warm_up_minutes: int
    minutes: int  # the measured time, which follows the warm-up
    cpu_gib: int
    policy: str  # wrapper, history, session or roundrobin
    sessions: bool  # Clients send session IDs.
    api: str = CHATS  # the API of the requests that are read from a file
    routers: int = 1
    restart: bool = False  # The routers restart at the end of the warm-up.
    event: str = "none"  # what happens to the first engine
    timeout: float | None = None  # how many seconds a client waits for a first token
    client: str | None = None  # a key of CLIENTS. It begins after the warm-up, and its own requests are not measured.


class Served(NamedTuple):
    request: Request
    wait: float  # the seconds from the first attempt to the first token
    attempts: int
    engine: Engine
    cached: int  # tokens


async def attempt(run: Run, router: Router, request: Request, timeout: float | None) -> tuple[Engine, int] | None:
    """Waits for the first token, and returns its engine and the number of cached tokens, or None after a failure."""
    loop = asyncio.get_running_loop()
    headers = {SESSION_KEY: str(request.session)} if run.sessions else {}
    call = Call(request, headers, scope={"path": request.api}, served=loop.create_future())

    def fail_unless_served(_handler: object) -> None:
        if not call.served.done():
            call.served.set_result(None)

    handler = loop.create_task(router.handle(call))
    handler.add_done_callback(fail_unless_served)
    timer = loop.call_later(timeout, handler.cancel) if timeout else None
    result = await call.served
    if timer:
        timer.cancel()
    if handler.done() and not handler.cancelled():
        handler.result()  # An exception is a bug, and ends the run.
    return result


Send = Callable[[Request, float | None], None]  # makes one attempt with a timeout, and does not wait for it


async def failing_client(send: Send, chunk_tokens: int) -> None:
    """Sends a new request every second, to which every engine responds with 500."""
    for number in itertools.count(1):
        send(unique_request(number, 1024, chunk_tokens, fails=True), None)
        await asyncio.sleep(1)


async def batch_job(send: Send, chunk_tokens: int) -> None:
    """Sends a batch of long answers every minute, without streaming. Each batch is interrupted once, and restarted."""
    size = 48
    interrupt_at, restart_at = 10, 15  # seconds after the batch was sent
    for first in itertools.count(1, size):
        batch = [unique_request(first + i, 1024, chunk_tokens, streams=False, decode_seconds=20) for i in range(size)]
        for request in batch:
            send(request, interrupt_at)
        await asyncio.sleep(restart_at)
        for request in batch:
            send(request, None)
        await asyncio.sleep(60 - restart_at)


CLIENTS = {"failing": failing_client, "job": batch_job}


class Replay:
    """The engines, routers and clients of one run. It must be created in the running event loop."""

    def __init__(self, run: Run, workload: Workload) -> None:
        self._run = run
        self._workload = workload
        self._loop = asyncio.get_running_loop()
        # The measured period, in seconds.
        self._start = 60 * run.warm_up_minutes
        self._end = self._start + 60 * run.minutes
        self._measured: list[Served | None] = []  # None stands for a request whose attempts have all failed.

        self._engines = [Engine(number, run.cpu_gib) for number in range(ENGINES)]
        for offset, state in EVENTS[run.event].items():
            self._loop.call_at(max(self._start + offset, 0), self._engines[0].enter, state)
        self._warm_up_routers = self._new_routers()
        self._routers = self._new_routers() if run.restart else self._warm_up_routers

    async def play(self) -> dict[str, float]:
        """Sends all conversations, and returns the figures of the requests that arrive after the warm-up."""
        clients = [self._disturb(self._run.client)] if self._run.client else []
        clients += [self._converse(turns) for turns in self._workload.conversations if turns[0].arrival <= self._end]
        await asyncio.gather(*clients)
        last_streams = asyncio.all_tasks() - {asyncio.current_task()}
        await asyncio.gather(*last_streams, return_exceptions=True)
        return summarize(self._measured, self._start, self._end, self._engines[0])

    def _new_routers(self) -> list[Router]:
        return [Router(self._run.policy, self._workload, self._engines) for _ in range(self._run.routers)]

    async def _converse(self, turns: list[Request]) -> None:
        """Sends each turn at its arrival time, or THINK_TIME after the previous turn's first token if that is later."""
        balancer = random.Random(turns[0].session)
        earliest = 0.0
        for request in turns:
            if request.arrival > self._end:
                break
            await asyncio.sleep(max(request.arrival, earliest) - self._loop.time())
            served = await self._send(request, balancer)
            if request.arrival >= self._start:
                self._measured.append(served)
            earliest = self._loop.time() + THINK_TIME

    async def _send(self, request: Request, balancer: random.Random) -> Served | None:
        """Sends a request to random routers until an attempt succeeds. Returns None if all attempts fail."""
        sent = self._loop.time()
        for attempts, pause in enumerate(BACKOFF, 1):
            if pause:
                await asyncio.sleep(pause)
            routers = self._routers if self._loop.time() >= self._start else self._warm_up_routers
            result = await attempt(self._run, balancer.choice(routers), request, self._run.timeout)
            if result:
                engine, cached = result
                return Served(request, self._loop.time() - sent, attempts, engine, cached)
        return None

    async def _disturb(self, client: str) -> None:
        """Runs one of CLIENTS during the measured period."""
        balancer = random.Random(0)
        attempts: list[asyncio.Task[object]] = []

        def send_once(request: Request, timeout: float | None) -> None:
            self._workload.add(request)
            router = balancer.choice(self._routers)
            attempts.append(self._loop.create_task(attempt(self._run, router, request, timeout)))

        await asyncio.sleep(self._start)
        task = self._loop.create_task(CLIENTS[client](send_once, self._run.chunk_tokens))
        await asyncio.sleep(self._end - self._start)
        task.cancel()
        await asyncio.gather(*attempts)


async def replay(run: Run, workload: Workload) -> dict[str, float]:
    return await Replay(run, workload).play()


def summarize(measured: list[Served | None], start: int, end: int, first_engine: Engine) -> dict[str, float]:
    served = [one for one in measured if one is not None]
    served.sort(key=lambda one: one.wait)
    first_minute = [one.engine for one in served if one.request.arrival < start + 60]
    return {
        "requests_per_second": len(measured) / (end - start),
        "hit_rate": sum(one.cached for one in served) / sum(one.request.length for one in served),
        "wait_p90_seconds": served[len(served) * 9 // 10].wait,
        "failed": 1 - len(served) / len(measured),
        "retried": 1 - sum(one.attempts == 1 for one in served) / len(measured),
        "first_engine_share": first_minute.count(first_engine) / max(len(first_minute), 1),
    }


@lru_cache(maxsize=1)
def read_workload(name: str, chunk_tokens: int, api: str) -> Workload:
    generator, _, seed = name.partition("-")
    if generator in GENERATORS:
        return Workload(list(GENERATORS[generator](int(seed), GENERATED_SECONDS)))
    return Workload(read_conversations(name, chunk_tokens, api))


def measure(run: Run) -> dict[str, float]:
    workload = read_workload(run.workload, run.chunk_tokens, run.api)
    loop = VirtualLoop()
    with workload.patched():
        return loop.run(replay(run, workload))


def main() -> None:
    logging.disable(logging.WARNING)
    gc.freeze()  # The collector would otherwise scan the router's modules again and again.
    gc.set_threshold(100_000)
    for line in sys.stdin:
        run = Run(**json.loads(line))
        print(json.dumps(measure(run)), flush=True)


if __name__ == "__main__":
    main()
