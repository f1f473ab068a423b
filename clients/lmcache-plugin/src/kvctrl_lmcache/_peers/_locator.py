"""Asks kvctrl which peer holds a prompt."""

import asyncio
import logging
import time
from collections.abc import Iterable

from .._lmcache import CPU, Key, Worker
from . import _metrics
from ._network import Connection, Network

PAUSE_SECONDS = 5.0
RESPONSE_SHARE = 1 / 6  # of lookup_timeout_ms

_logger = logging.getLogger(__package__)


class Locator:
    def __init__(self, worker: Worker, network: Network, timeout_seconds: float) -> None:
        self._worker = worker
        self._network = network
        self._response_seconds = timeout_seconds * RESPONSE_SHARE
        self._idle: list[Connection] = []
        self._paused_until = 0.0

    def is_paused(self) -> bool:
        """Reports whether kvctrl has just failed to answer."""
        return time.monotonic() < self._paused_until

    async def find(self, keys: list[Key], skipped: Iterable[str]) -> tuple[str, int]:
        """Returns a peer's address, and how many of the keys it has in memory."""
        connection = self._idle.pop() if self._idle else self._network.connect(self._worker.controller_rep_url)
        try:
            response = await connection.call({
                "type": "BatchedP2PLookupMsg", "instance_id": self._worker.lmcache_instance_id, "worker_id": self._worker.worker_id,
                "hashes": [key.chunk_hash for key in keys], "kvctrl_reader": True, "kvctrl_skip": " ".join(skipped),
            }, self._response_seconds)
            if "layout_info" not in response:
                raise RuntimeError(response.get("error", response))
            _, location, count, peer = response["layout_info"][0]
        except Exception as error:
            connection.close()
            self._pause("it does not respond" if isinstance(error, asyncio.TimeoutError) else str(error))
            return "", 0
        self._idle.append(connection)
        return peer, count if location == CPU else 0

    def _pause(self, reason: str) -> None:
        while self._idle:  # They may lead to the same lost replica.
            self._idle.pop().close()
        if not self.is_paused():
            _logger.warning("kvctrl-lmcache: no reads from peers for %d s, because a lookup at kvctrl has failed: %s", PAUSE_SECONDS, reason)
        self._paused_until = time.monotonic() + PAUSE_SECONDS
        _metrics.record(_metrics.LOOKUP_FAILED)
