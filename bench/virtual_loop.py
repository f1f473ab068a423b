"""An event loop that skips to its next timer instead of waiting. It does no I/O, so it takes less CPU time than a subclass of asyncio's."""

from __future__ import annotations

import asyncio
import contextvars
import heapq
import itertools
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar, cast

T = TypeVar("T")


class Handle:
    __slots__ = "arguments", "callback", "context"

    def __init__(self, callback: Callable[..., object], arguments: tuple[Any, ...], context: contextvars.Context | None) -> None:
        self.callback: Callable[..., object] | None = callback
        self.arguments = arguments
        self.context = contextvars.copy_context() if context is None else context

    def cancel(self) -> None:
        self.callback = None


class VirtualLoop:
    """The part of an event loop that tasks, futures, locks and timers need. An exception in a callback ends the run."""

    def __init__(self) -> None:
        self._now = 0.0
        self._ready: deque[Handle] = deque()
        self._timers: list[tuple[float, int, Handle]] = []
        self._order = itertools.count()
        self._loop = cast(asyncio.AbstractEventLoop, self)

    def run(self, main: Coroutine[Any, Any, T]) -> T:
        task, ready = self.create_task(main), self._ready
        asyncio._set_running_loop(self._loop)
        try:
            while not task.done():
                if not ready and not self._timers:
                    raise RuntimeError("all tasks wait for each other")
                if ready:
                    handle = ready.popleft()
                else:
                    self._now, _, handle = heapq.heappop(self._timers)
                if handle.callback:
                    handle.context.run(handle.callback, *handle.arguments)
        finally:
            asyncio._set_running_loop(None)
        return task.result()

    def time(self) -> float:
        return self._now

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: contextvars.Context | None = None) -> Handle:
        handle = Handle(callback, arguments, context)
        self._ready.append(handle)
        return handle

    def call_at(self, when: float, callback: Callable[..., object], *arguments: Any) -> Handle:
        handle = Handle(callback, arguments, None)
        heapq.heappush(self._timers, (max(when, self._now), next(self._order), handle))
        return handle

    def call_later(self, delay: float, callback: Callable[..., object], *arguments: Any) -> Handle:
        return self.call_at(self._now + delay, callback, *arguments)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._loop)

    def create_task(self, coroutine: Coroutine[Any, Any, T], **options: Any) -> asyncio.Task[T]:
        return asyncio.Task(coroutine, loop=self._loop, **options)

    def get_debug(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        raise RuntimeError(context["message"]) from context.get("exception")
