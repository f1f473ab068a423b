"""The scheduler's side of a read. It defers a request while any rank reads, for at most lookup_timeout_ms.

A request's lookup starts its read, and one poll per step covers all that wait. A waiting request holds no chunks, so it is looked up again
afterward, unless it has neither found nor received any.

Both messages carry a parameter that no client can set, because LMCache passes on only those that begin with "lmcache.".
"""

import json
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import cast
from weakref import WeakKeyDictionary

from .._cache import _notes
from .._lmcache import Connector, RankClient, Request, Scheduler, Tokens
from . import _setting, _slots

READ, POLL = "kvctrl.read", "kvctrl.poll"  # the parameters of a lookup that may start a read, and of a poll
READING, DELIVERED = "reading", "delivered"  # the notes of a rank, which list requests
SKIP_SAVE = "lmcache.skip_save"
MAX_DEFERRED = 16  # vLLM examines each in every step. Further requests do without peers.
KEEP_SLOT_SECONDS = 0.02  # enough to learn that no peer can help, but not to let a transfer hold up other requests

_POLL_MESSAGE = [[], [], "", json.dumps({POLL: True})]  # a lookup without hashes or a request


@dataclass
class _Wait:
    deferrals: "Deferrals"
    deadline: float
    keeps_slot_until: float
    has_chunks: bool  # from its lookup, or from a read on any rank
    is_reading: bool = True
    asked_at: int = 0  # the number of polls when vLLM last asked for the request


class Deferrals:
    """The requests of one scheduler that wait for a read. An aborted one never comes back, so each request carries its own state."""

    def __init__(self, connector: Connector, client: RankClient) -> None:
        self._client = client
        self._config = connector.config
        self._max_load_tokens = connector._max_tokens_per_load  # 0 for no limit
        self._engine_stores = connector.kv_role != "kv_consumer" and not connector.force_skip_save
        self._reading: dict[str, _Wait] = {}
        self._polls = 0

    def plan(self, request: Request, tokens: Tokens, computed_tokens: int) -> dict[str, object]:
        """Returns the parameters with which a lookup starts a read. There are none for the lookup that follows one."""
        # No checksum shows that two engines have the same files under an adapter's path.
        if vars(request).pop("kvctrl_has_read", False) or request.lora_request or _ignores_hits(request):
            return {}
        now = time.monotonic()
        self._reading = {name: wait for name, wait in self._reading.items() if now < wait.deadline}
        known, wanted = self._useful_range(request, tokens, computed_tokens)
        if known >= wanted or len(self._reading) >= MAX_DEFERRED:
            return {}
        return {READ: {"known": known, "wanted": wanted, "may_store": self._would_store(request)}}

    def defer(self, request: Request, hit: int | None, notes: list[_notes.Notes]) -> bool:
        """Reports whether the lookup with this result has started a read on any rank."""
        if not any(READING in rank for rank in notes):
            return False
        now = time.monotonic()
        wait = _Wait(self, now + self._config.lookup_timeout_ms / 1000, now + KEEP_SLOT_SECONDS, has_chunks=bool(hit), asked_at=self._polls)
        request.kvctrl_wait = self._reading[request.request_id] = wait
        _slots.keep()
        return True

    def is_waiting(self, request: Request) -> bool:
        """Call it once per step for as long as it returns True."""
        wait: _Wait | None = getattr(request, "kvctrl_wait", None)
        if wait is None:
            return False
        if wait.is_reading and (now := time.monotonic()) < wait.deadline:
            if wait.asked_at == self._polls:  # It has seen the last poll, so a new step has begun.
                self._poll()
            wait.asked_at = self._polls
            if wait.is_reading:
                if now < wait.keeps_slot_until:
                    _slots.keep()
                return True
        del request.kvctrl_wait
        if wait.has_chunks or wait.is_reading:
            request.kvctrl_has_read = True
            self._client.clear_lookup_status(request.request_id)
        return False

    def _poll(self) -> None:
        self._polls += 1
        with _notes.collecting() as notes:
            self._client.transport.send_and_recv_all(_POLL_MESSAGE)
        reading, delivered = ({name for rank in notes for name in rank.get(kind, ())} for kind in (READING, DELIVERED))
        for name, wait in self._reading.items():
            wait.is_reading = name in reading
            wait.has_chunks |= name in delivered
        self._reading = {name: wait for name, wait in self._reading.items() if wait.is_reading}

    def _useful_range(self, request: Request, tokens: Tokens, computed_tokens: int) -> tuple[int, int]:
        """Returns two lengths in chunks. LMCache loads a hit only if it exceeds the first, and nothing beyond the second."""
        size = self._config.chunk_size
        shortest = computed_tokens + max(self._config.min_retrieve_tokens, 1)
        if shortest >= request.num_tokens:  # vLLM always computes the last token.
            return 0, 0
        known, wanted = (shortest - 1) // size, len(tokens) // size
        if self._max_load_tokens:  # LMCache applies its minimum to the whole hit, and only then this limit.
            wanted = min(wanted, max((computed_tokens + self._max_load_tokens) // size, known + 1))
        return known, wanted

    def _would_store(self, request: Request) -> bool:
        limit = self._config.priority_limit
        return self._engine_stores and (limit is None or request.priority <= limit) and not (request.kv_transfer_params or {}).get(SKIP_SAVE)


def skip_waiting(original: Callable[..., bool], scheduler: Scheduler, request: Request) -> bool:
    """Reports whether a request may be scheduled. vLLM would otherwise search its own cache for it in every step, before it asks LMCache."""
    wait: _Wait | None = getattr(request, "kvctrl_wait", None)
    return not (wait and wait.deferrals.is_waiting(request)) and original(scheduler, request)


def _ignores_hits(request: Request) -> bool:
    """Reports whether a request needs no hit in LMCache: a prefiller sends its KV cache, or vLLM computes it for its log probabilities."""
    if (request.kv_transfer_params or {}).get("do_remote_prefill"):
        return True
    if hasattr(request, "skip_reading_external_kv"):
        return request.skip_reading_external_kv
    return request.skip_reading_prefix_cache


_by_connector: WeakKeyDictionary[Connector, Deferrals] = WeakKeyDictionary()


def of(connector: Connector) -> Deferrals | None:
    """Returns None for an engine that does not read from peers."""
    if not _setting.reads_peers(connector.config):
        return None
    if connector not in _by_connector:
        client: object = connector.lookup_client
        while hasattr(client, "actual_lookup_client"):  # hit_miss_ratio and enable_chunk_statistics wrap the client.
            client = client.actual_lookup_client
        _by_connector[connector] = Deferrals(connector, cast(RankClient, client))
    return _by_connector[connector]
