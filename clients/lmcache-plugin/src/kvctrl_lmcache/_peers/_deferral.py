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

READ = "kvctrl.read"  # Its value is the number of chunks that vLLM's own cache has.
MAX_DEFERRED = 16  # The scheduler polls the ranks for each in every step. Further requests do without peers.
FORGET_SECONDS = 60.0  # An aborted request never comes back for its deadline.


class Deferrals:
    """The requests of one scheduler that have started a read, and have not had their lookup yet."""

    def __init__(self, client: RankClient, chunk_size: int, timeout_seconds: float) -> None:
        self._client = client
        self._chunk_size = chunk_size
        self._timeout_seconds = timeout_seconds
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
        computed = computed_tokens // self._chunk_size
        if computed >= len(tokens) // self._chunk_size or sum(now < deadline for deadline in self._deadlines.values()) >= MAX_DEFERRED:
            return False
        chunks = self._client.token_database.process_tokens(tokens, make_key=False)
        if not self._ask_ranks(request, [value for start, end, value in chunks if end - start == self._chunk_size], computed):
            return False
        self._deadlines[request.request_id] = now + self._timeout_seconds
        return True

    def is_waiting(self, request: Request) -> bool:
        return time.monotonic() < self._deadlines.get(request.request_id, 0) and self._ask_ranks(request, [], 0)

    def _ask_ranks(self, request: Request, hashes: list[object], computed: int) -> bool:
        """Reports whether any rank is reading for the request. Hashes start a new read."""
        responses = self._client.transport.send_and_recv_all([hashes, [], request.request_id, json.dumps({READ: computed})])
        return any(int.from_bytes(response, "big") for response in responses)


def _ignores_hits(request: Request) -> bool:
    """Reports whether vLLM will compute a request in spite of any hit in LMCache, as for the prompt's log probabilities."""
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
        _by_connector[connector] = Deferrals(cast(RankClient, client), connector.config.chunk_size, connector.config.lookup_timeout_ms / 1000)
    return _by_connector[connector]
