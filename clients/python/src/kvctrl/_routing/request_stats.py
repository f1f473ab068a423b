"""Corrects production-stack's records of unfinished requests."""

from __future__ import annotations

import asyncio
from contextvars import ContextVar
from dataclasses import dataclass

from vllm_router.stats.request_stats import RequestStatsMonitor


@dataclass
class Counted:
    """A request that the monitor counts for one engine."""

    engine_url: str
    counted_in: dict[str, int] | None  # the monitor's counts for its current phase; None once it has ended

    def abandon(self) -> None:
        if self.counted_in is not None:
            self.counted_in[self.engine_url] = max(self.counted_in[self.engine_url] - 1, 0)
            self.counted_in = None


# Clients can choose request IDs, so those need not be unique. The task that streams a response inherits this variable.
current_request: ContextVar[Counted] = ContextVar("current_request")


class AbortAwareMonitor(RequestStatsMonitor):
    """Stops counting a request when the task that handles it ends.

    Before 0.1.14, the router's own monitor counted a failed or canceled request forever, and kept the times of every
    request. It still counts one that its client has left until the response's generator is closed.
    """

    def on_new_request(self, engine_url: str, request_id: str, timestamp: float) -> None:
        super().on_new_request(engine_url, request_id, timestamp)
        counted = Counted(engine_url, self.in_prefill_requests)
        current_request.set(counted)
        if task := asyncio.current_task():
            task.add_done_callback(lambda _: self._end(counted, request_id))

    def on_request_response(self, engine_url: str, request_id: str, timestamp: float) -> None:
        self.request_start_time.setdefault((engine_url, request_id), timestamp)  # Another request with this ID may have ended.
        super().on_request_response(engine_url, request_id, timestamp)
        if counted := current_request.get(None):
            counted.counted_in = self.in_decoding_requests

    def on_request_complete(self, engine_url: str, request_id: str, timestamp: float) -> None:
        if counted := current_request.get(None):
            if counted.counted_in is self.in_prefill_requests:  # The response had no body.
                self.on_request_response(engine_url, request_id, timestamp)
            counted.counted_in = None
        super().on_request_complete(engine_url, request_id, timestamp)

    def _end(self, counted: Counted, request_id: str) -> None:
        counted.abandon()
        for times in self.request_start_time, self.first_token_time:
            times.pop((counted.engine_url, request_id), None)
