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
GENERATED = 15 * 60  # the length of a generated workload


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
    wait: float
    attempts: int
    engine: Engine
    cached: int


async def attempt(run: Run, router: Router, request: Request, timeout: float | None) -> tuple[Engine, int] | None:
    """Returns at the first token, with its engine and the number of cached tokens, or when the request has failed."""
    loop = asyncio.get_running_loop()
    call = Call(request, {SESSION_KEY: str(request.session)} if run.sessions else {}, {"path": request.api}, loop.create_future())
    handler = loop.create_task(router.handle(call))
    handler.add_done_callback(lambda _: None if call.served.done() else call.served.set_result(None))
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
    size, interrupt_at, restart_at = 48, 10, 15
    for first in itertools.count(1, size):
        batch = [unique_request(first + i, 1024, chunk_tokens, streams=False, decode_seconds=20) for i in range(size)]
        for request in batch:
            send(request, interrupt_at)
        await asyncio.sleep(restart_at)
        for request in batch:
            send(request, None)
        await asyncio.sleep(60 - restart_at)


CLIENTS = {"failing": failing_client, "job": batch_job}


async def replay(run: Run, workload: Workload) -> dict[str, float]:
    """Sends all conversations to new routers and engines, and returns the figures of the requests that arrive after the warm-up."""
    loop, engines = asyncio.get_running_loop(), [Engine(number, run.cpu_gib) for number in range(ENGINES)]
    start, end = 60 * run.warm_up_minutes, 60 * (run.warm_up_minutes + run.minutes)
    for offset, state in EVENTS[run.event].items():
        loop.call_at(max(start + offset, 0), engines[0].enter, state)
    warm_up_routers = [Router(run.policy, workload, engines) for _ in range(run.routers)]
    routers = [Router(run.policy, workload, engines) for _ in range(run.routers)] if run.restart else warm_up_routers
    measured: list[Served | None] = []  # None stands for a request whose attempts have all failed.

    async def send(request: Request, balancer: random.Random) -> Served | None:
        sent = loop.time()
        for attempts, pause in enumerate(BACKOFF, 1):
            if pause:
                await asyncio.sleep(pause)
            router = balancer.choice(routers if loop.time() >= start else warm_up_routers)
            result = await attempt(run, router, request, run.timeout)
            if result:
                return Served(request, loop.time() - sent, attempts, *result)
        return None

    async def converse(turns: list[Request]) -> None:
        balancer, earliest = random.Random(turns[0].session), 0.0
        for request in itertools.takewhile(lambda request: request.arrival <= end, turns):
            await asyncio.sleep(max(request.arrival, earliest) - loop.time())
            served = await send(request, balancer)
            if request.arrival >= start:
                measured.append(served)
            earliest = loop.time() + THINK_TIME

    async def disturb(client: str) -> None:
        balancer = random.Random(0)

        def send_once(request: Request, timeout: float | None) -> None:
            workload.add(request)
            attempts.append(loop.create_task(attempt(run, balancer.choice(routers), request, timeout)))

        attempts: list[asyncio.Task[object]] = []
        await asyncio.sleep(start)
        task = loop.create_task(CLIENTS[client](send_once, run.chunk_tokens))
        await asyncio.sleep(end - start)
        task.cancel()
        await asyncio.gather(*attempts)

    others = [disturb(run.client)] if run.client else []
    await asyncio.gather(*others, *(converse(turns) for turns in workload.conversations if turns[0].arrival <= end))
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)  # the last streams
    return summarize(measured, start, end, engines[0])


def summarize(measured: list[Served | None], start: int, end: int, first_engine: Engine) -> dict[str, float]:
    served = sorted(filter(None, measured), key=lambda served: served.wait)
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
        return Workload(list(GENERATORS[generator](int(seed), GENERATED)))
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
        print(json.dumps(measure(Run(**json.loads(line)))), flush=True)


if __name__ == "__main__":
    main()
