"""Gives an engine a name on its MP servers that identifies its weights, its settings and its layers.

The servers' keys have no other place for that. The name is the model's, followed by "~kv" and 16 hexadecimal digits, and kvctrl
translates exactly that suffix, so that users keep naming the model.

LMCache numbers the ranks on each of an engine's servers from 0, so different ranks would have equal keys. With several servers, the
first two digits are therefore the server's position in lmcache.mp.server_urls. kvctrl recognizes the parts of an engine by the others.
"""

import dataclasses
import logging
import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from .._hooks import wrap
from .._lmcache import MPConnector, MPSchedulerAdapter, MPWorkerAdapter
from .._refusals import refuse
from .._sharing import _weights
from . import _recovery

MARKER = "~kv"
SETTLE_SECONDS = 30.0  # for the transfers that use the old registration
_POLL_SECONDS = 0.001
# A file name has 255 bytes. On an MP server's disk, the other fields of a key without a tenant take 83, and a slash takes 5.
_NAME_BYTES, _SLASH = 255 - 83, "-SEP-"
_SNAPSHOT = re.compile(r"^.*/models--([^/]+)/snapshots/[0-9a-f]{40}(?:/$)?")  # in the Hub's cache

_logger = logging.getLogger(__package__)
_suffix = ""  # of this process's engine
_registered: WeakKeyDictionary[MPWorkerAdapter, str] = WeakKeyDictionary()  # in a rank: the name that its server may know


def set_identity(identity: _weights.Identity, layers: str) -> None:
    global _suffix
    _suffix = MARKER + _weights.digest([identity.shared, layers])


def get_model_name(original: Callable[..., str], *args: object, **kwargs: object) -> str:
    if not _suffix:
        refuse("the plugin has not recognized this connector in time to identify the model. Set lmcache.mp.port in kv_connector_extra_config")
    name = original(*args, **kwargs) + _suffix
    if len(name.replace("/", _SLASH).encode()) > _NAME_BYTES:  # The suffix identifies a snapshot's files, so its repository suffices.
        model, _, digits = name.rpartition(MARKER)
        return _SNAPSHOT.sub(lambda match: match[1].replace("--", "/"), model) + MARKER + digits
    return name


def name_rank(original: Callable[..., None], adapter: MPWorkerAdapter, *args: object, **kwargs: Any) -> None:
    original(adapter, *args, **kwargs | {"model_name": _of_rank(kwargs["model_name"], kwargs["parallel_strategy"])})


def name_lookups(original: Callable[..., None], adapter: MPSchedulerAdapter, *args: object, **kwargs: object) -> None:
    """The scheduler makes one key for all servers, so each connection translates it."""
    original(adapter, *args, **kwargs)
    if (servers := len(adapter._server_urls)) == 1:
        return
    if len(adapter.req_clients) < servers:
        refuse("lmcache.mp.server_urls names a server twice, which would mix up the KV caches of the ranks. List each server once")

    def send(position: int, request: Callable[..., object], key: Any, *args: object, **kwargs: object) -> object:
        return request(dataclasses.replace(key, model_name=_on_server(key.model_name, position, servers)), *args, **kwargs)

    for position, client in enumerate(adapter.req_clients.values()):
        client.lookup = wrap(client.lookup, partial(send, position))
        client.free_lookup_locks = wrap(client.free_lookup_locks, partial(send, position))


def _of_rank(name: str, ranks: Any) -> str:
    return _on_server(name, ranks.vllm_worker_id // (ranks.vllm_world_size // ranks.n_servers), ranks.n_servers)


def _on_server(name: str, position: int, servers: int) -> str:
    """The first of several servers needs a new name too, because a store can still have chunks of any rank under the engine's."""
    if servers == 1:
        return name
    model, _, digits = name.rpartition(MARKER)
    return f"{model}{MARKER}{position:02x}{_weights.digest([digits, servers])[2:]}"


def rename_scheduler(connector: object) -> None:
    """Drops the lookups and the deferred stores that were made for the old name."""
    for part in _mp_connectors(connector):
        adapter = part.scheduler_adapter
        if adapter.model_name.endswith(_suffix):
            continue
        adapter.model_name = _renamed(adapter.model_name)
        for request, tracker in list(part.request_trackers.items()):
            if tracker.state.name == "PREFETCHING":
                adapter.cleanup_lookup_result(request)
                del part.request_trackers[request]
        if part.lazy_offload and (pool := part._gpu_block_pool):  # It drops a store whose blocks have left vLLM's cache.
            pool.evict_blocks(set(range(pool.num_gpu_blocks)))


def rename_rank() -> None:
    """Registers the rank under its new name. If its server does not respond, the next heartbeat that succeeds does that."""
    for adapter in list(_registered):
        name = _of_rank(_renamed(adapter.model_name), adapter.parallel_strategy)
        if name == adapter.model_name:
            continue
        _settle(adapter)
        adapter.model_name = name
        _logger.info("kvctrl-lmcache: the weights have changed, so the engine registers as %s", adapter.model_name)
        if not (adapter.is_healthy and adapter._reregister_kv_caches_callback()):
            adapter._health_event.clear()
            adapter._ensure_heartbeat_started()


def register(original: Callable[..., object], adapter: MPWorkerAdapter, *args: object, **kwargs: object) -> object:
    """A server that already knows a rank ignores its registration, so a rank with a new name leaves first."""
    name = adapter.model_name
    if _registered.get(adapter, name) != name and (left := adapter.transfer_ctx.unregister()) is not None:
        left.result(timeout=adapter._mq_timeout)
    _registered[adapter] = name
    return original(adapter, *args, **kwargs)


def _settle(adapter: MPWorkerAdapter) -> None:
    transfers = [*adapter.store_futures.values(), *(future for future, _ in adapter.retrieve_futures.values())]
    deadline = time.monotonic() + SETTLE_SECONDS
    while adapter.is_healthy and any(map(_recovery.is_pending, transfers)) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)


def _renamed(name: str) -> str:
    return name.rpartition(MARKER)[0] + _suffix


def _mp_connectors(connector: Any) -> Iterator[MPConnector]:
    if hasattr(connector, "scheduler_adapter") and hasattr(connector, "request_trackers"):
        yield connector
    for part in getattr(connector, "_connectors", ()):  # of a MultiConnector
        yield from _mp_connectors(part)
