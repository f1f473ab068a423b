"""Keeps a hybrid model away from an MP server that runs without --separate-object-groups.

vLLM keeps the state of a Mamba or linear-attention layer only where a step ends, and has the null block for the chunks in between.
Without the flag, a server stores that block as a state, so a hit on the beginning of a prompt gives a wrong answer.

A server does not tell an engine its flags. After each registration, a hybrid's rank therefore stores two chunks of which only the second
has a state, and looks up the first. A safe server misses. Other models send nothing.
"""

import secrets
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import NoReturn
from weakref import WeakKeyDictionary

from .._lmcache import MPWorkerAdapter, Tensor
from .._refusals import refuse
from .._sharing import _rules, _scope
from . import _recovery

STORE_SECONDS = 30  # A full server stores nothing until its next eviction.
_RETRY_SECONDS = 0.25
_POLL_SECONDS = 0.001
_FIRST_TOKEN = 1 << 30  # beyond every vocabulary, so that no request can hit the chunks
_ANY_BLOCK = 1  # The server only reads it.
_UNSAFE = ("this model has Mamba or linear-attention layers, so its MP server would give it wrong answers. "
           "Restart the server with --separate-object-groups")

# For each rank that has left an unsafe server, the last break of its connection before that. The flags change only with a restart.
_left: WeakKeyDictionary[MPWorkerAdapter, float] = WeakKeyDictionary()


def probe_server(create_key: Callable[..., object], use_device: Callable[[object], AbstractContextManager[object]],
                 original: Callable[..., object], adapter: MPWorkerAdapter, kv_caches: Mapping[str, Tensor]) -> object:
    """A refusal stops a starting engine. A running one bypasses the server, and tries to register again at each heartbeat."""
    if {group.recurrent_state for group in adapter.engine_group_infos} != {False, True}:
        return original(adapter, kv_caches)
    last_break = _recovery.last_break(adapter)
    if _left.get(adapter) == last_break:
        refuse(_UNSAFE)
    if (result := original(adapter, kv_caches)) is False:  # The engine is shutting down.
        return result
    with use_device(next(iter(kv_caches.values())).device):  # The thread of the heartbeats has not chosen a GPU.
        try:
            is_safe = _Probe(create_key, adapter).run()
        except TimeoutError:
            is_safe = None
    if is_safe is None:
        _leave(adapter, "this model has Mamba or linear-attention layers, so the plugin must test its MP server, but the server does not "
                        "store the two chunks of that test. Its log has the reason. Check its --l1-size-gb and its GPU kernels")
    if not is_safe:
        _left[adapter] = last_break
        _leave(adapter, _UNSAFE)
    return result


def _leave(adapter: MPWorkerAdapter, reason: str) -> NoReturn:
    """Unregisters, so that the server releases the rank's GPU memory, and the scheduler's lookups miss."""
    adapter._health_event.clear()
    if response := adapter.transfer_ctx.unregister():
        response.wait(STORE_SECONDS)
    refuse(reason)


class _Probe:
    def __init__(self, create_key: Callable[..., object], adapter: MPWorkerAdapter) -> None:
        self._create_key = create_key
        self._adapter = adapter
        self._tokens = [_FIRST_TOKEN + secrets.randbelow(_FIRST_TOKEN) for _ in range(2 * adapter.lmcache_tokens_per_chunk)]

    def run(self) -> bool | None:
        """Reports whether the server is safe, or returns None if it does not store the chunks."""
        deadline = time.monotonic() + STORE_SECONDS
        while self._store():
            is_last_try = time.monotonic() >= deadline
            # The first lookup locks the chunks, so a miss of the second cannot be due to an eviction.
            with self._lookup(chunks=2) as whole:
                if whole in (2, len(self._tokens)):
                    with self._lookup(chunks=1) as beginning:
                        return beginning == 0
            if is_last_try:
                break
            time.sleep(_RETRY_SECONDS)
        return None

    def _store(self) -> bool:
        """Stores the chunks that the server lacks. It succeeds even if there is no room for them."""
        adapter = self._adapter
        blocks = []
        for group in adapter.engine_group_infos:
            count = adapter.lmcache_tokens_per_chunk // group.tokens_per_block
            blocks.append([_rules.NULL_BLOCK if group.recurrent_state else _ANY_BLOCK] * count + [_ANY_BLOCK] * count)
        with self._session(chunks=2) as (name, key):
            event = adapter.transfer_ctx.create_recorded_event()
            store = adapter.transfer_ctx.submit_store(name, key, adapter.kv_caches, blocks, event, adapter.blocks_in_chunk)
            deadline = time.monotonic() + adapter._mq_timeout
            while not store.query():  # Its own wait would never end if the server died during the copy.
                if time.monotonic() >= deadline:
                    raise TimeoutError
                time.sleep(_POLL_SECONDS)
            return bool(store.result(adapter._mq_timeout))

    @contextmanager
    def _lookup(self, chunks: int) -> Iterator[int | None]:
        """Yields the number of chunks that hit, or since LMCache 0.6.0 that of their tokens.

        The key names the rank, so the other ranks' chunks do not count.
        """
        client, timeout = self._adapter.req_client, self._adapter._mq_timeout
        with self._session(chunks) as (name, key):
            client.lookup(key, 1).result(timeout)
            yield client.wait_prefetch_status(name, timeout).result(timeout)
            client.free_lookup_locks(key, 1).result(timeout)

    @contextmanager
    def _session(self, chunks: int) -> Iterator[tuple[str, object]]:
        adapter, name = self._adapter, f"kvctrl-probe-{uuid.uuid4().hex}"
        tokens = self._tokens[:chunks * adapter.lmcache_tokens_per_chunk]
        yield name, self._create_key(adapter.model_name, adapter.world_size, adapter.worker_id, tokens, end=len(tokens), request_id=name,
                                     cache_salt=_scope.VERIFY_TENANT)
        adapter.req_client.end_session(name).result(adapter._mq_timeout)
