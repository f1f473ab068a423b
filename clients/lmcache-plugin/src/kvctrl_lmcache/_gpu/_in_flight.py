"""Finishes a step's copies in the background, so that the model's thread does not wait for the GPU.

A store's chunks enter the cache when they are complete, and a load's pages are released when they have been read. Until then:

- A step that reuses the blocks of a store first waits for it.
- A command waits for the stores of all steps that have ended, so it sees the chunks of every response that its sender has seen.
- Whatever the scheduler asks of its ranks, such as a reset or a sleep, waits for all copies.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Protocol, TypeVar

from .._lmcache import Connector, RankWorker

T = TypeVar("T")


class Event(Protocol):
    def query(self) -> bool: ...
    def synchronize(self) -> None: ...


@dataclass(eq=False)
class Copy:
    """A batch of chunks that has been queued on the GPU."""

    select_device: Callable[[], None]
    started: Event  # The work that was queued before it, such as the forward pass, has ended.
    ended: Event
    blocks: frozenset[int]  # those that a store reads
    arguments: object  # tensors that must stay allocated until the end


_logger = logging.getLogger(__package__)
_finisher = concurrent.futures.ThreadPoolExecutor(1, "kvctrl-copies")
_running: dict[Copy, concurrent.futures.Future[None]] = {}  # Each holds a page, so the size of the CPU cache limits their number.


def finish_later(copy: Copy, finish: Callable[[], None]) -> None:
    """Calls finish on another thread when the copy has ended. Copies finish in the order of these calls."""
    def run() -> None:
        try:
            copy.select_device()
            copy.ended.synchronize()
            finish()
        except Exception:
            _logger.exception("kvctrl-lmcache cannot finish a copy between the GPU and the cache")

    _running[copy] = future = _finisher.submit(contextvars.copy_context().run, run)
    future.add_done_callback(lambda _: _running.pop(copy))


def wait_for_blocks(blocks: Collection[int]) -> None:
    """Returns when no store reads these blocks."""
    for copy in _running.copy():
        if not copy.blocks.isdisjoint(blocks):
            copy.ended.synchronize()


async def wait_for_ended_steps(seconds: float) -> None:
    """Returns when their stores are in the cache. It ignores the steps that are running, because a busy engine always has one."""
    stores = []
    for copy, future in _running.copy().items():
        copy.select_device()
        if copy.blocks and copy.started.query():
            stores.append(asyncio.wrap_future(future))
    if stores and (await asyncio.wait(stores, timeout=seconds))[1]:
        raise RuntimeError("the chunks of earlier requests are still being stored")


def drain() -> None:
    concurrent.futures.wait(_running.copy().values())


def after_copies(worker: RankWorker, step: Callable[..., T], *args: object) -> T:
    drain()
    return step(worker, *args)


def shutdown(original: Callable[..., None], connector: Connector) -> None:
    """LMCache is about to free the memory that the copies use."""
    drain()
    original(connector)
