"""The scheduler's side of a read. It defers a request while any rank reads, for at most lookup_timeout_ms.

Its messages reach the ranks as lookups with the parameter READ. No client can set that, because LMCache passes on only the
parameters that begin with "lmcache.".
"""

import json
import time
from typing import cast
from weakref import WeakKeyDictionary

from .._lmcache import Connector, RankClient, Request, Tokens
from . import _setting

READ = "kvctrl.read"  # Its value is the length of the longest prefix that the engine would not load, in chunks.
SKIP_SAVE = "lmcache.skip_save"
MAX_DEFERRED = 16  # The scheduler polls the ranks for each in every step. Further requests do without peers.
FORGET_SECONDS = 60.0  # An aborted request never comes back for its deadline.


class Deferrals:
    """The requests of one scheduler that have started a read, and have not had their lookup yet."""

    def __init__(self, connector: Connector, client: RankClient) -> None:
        self._client = client
        self._config = connector.config
        self._max_load_tokens = connector._max_tokens_per_load  # 0 for no limit
        self._engine_stores = connector.kv_role != "kv_consumer" and not connector.force_skip_save
        self._deadlines: dict[str, float] = {}

    def start(self, request: Request, tokens: Tokens, computed_tokens: int) -> bool:
        """Starts a read on all ranks, unless the request has just had one, and reports whether the request must wait."""
        if self._deadlines.pop(request.request_id, None) is not None:
            return False
        # No checksum shows that two engines have the same files under an adapter's path.
        if request.lora_request or _ignores_hits(request):
            return False
        now = time.monotonic()
        self._deadlines = {name: deadline for name, deadline in self._deadlines.items() if now < deadline + FORGET_SECONDS}
        known, wanted = self._useful_range(request, tokens, computed_tokens)
        if known >= wanted or sum(now < deadline for deadline in self._deadlines.values()) >= MAX_DEFERRED:
            return False
        hashes = [value for _, _, value in self._client.token_database.process_tokens(tokens, make_key=False)]
        if not self._ask_ranks(request, hashes[:wanted], {READ: known, SKIP_SAVE: not self._would_store(request)}):
            return False
        self._deadlines[request.request_id] = now + self._config.lookup_timeout_ms / 1000
        return True

    def is_waiting(self, request: Request) -> bool:
        return time.monotonic() < self._deadlines.get(request.request_id, 0) and self._ask_ranks(request, [], {READ: 0})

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

    def _ask_ranks(self, request: Request, hashes: list[object], parameters: dict[str, int]) -> bool:
        """Reports whether any rank is reading for the request. Hashes start a new read."""
        responses = self._client.transport.send_and_recv_all([hashes, [], request.request_id, json.dumps(parameters)])
        return any(int.from_bytes(response, "big") for response in responses)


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
