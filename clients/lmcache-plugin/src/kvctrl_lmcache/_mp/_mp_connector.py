"""Repairs LMCache's MP connector, so that it follows the rules of _rules, and frees a request's blocks once, after its load.

The connector reports the end of a request's stores even if it has none. If the request ends during its load, because its
client gives up or the load fails, vLLM frees its blocks at the first of the two reports, and crashes at the second.
"""

import re
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar

from .. import _request_fields
from .._cache import _lookups
from .._lmcache import CacheLayout, LayerSpec, MPConnector, MPSchedulerAdapter, MPStore, MPTracker, Request, Scheduler, TransferReports
from .._refusals import refuse
from .._sharing import _generations, _rules, _scope

# XML forbids these characters, so one object with them in its name makes every listing of a bucket fail in LMCache.
_UNLISTABLE = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")

_loading: set[str] = set()  # the requests that have ended before their loads
_has_sleep_mode: ContextVar[bool] = ContextVar("has_sleep_mode", default=False)


def register_kv_caches(original: Callable[..., object], connector: MPConnector, *args: object, **kwargs: object) -> object:
    with _lookups.setting(_has_sleep_mode, connector._vllm_config.model_config.enable_sleep_mode):
        return original(connector, *args, **kwargs)


def share_memory(original: Callable[..., object], *args: object, **kwargs: object) -> object:
    """LMCache calls this only if the server copies the blocks. A rank that copies them itself can sleep."""
    if _has_sleep_mode.get():
        refuse("an MP server cannot serve an engine with sleep mode, because it would keep using the GPU memory from before a sleep. "
               "Remove --enable-sleep-mode, or use LMCache in process")
    return original(*args, **kwargs)


def apply_kv_cache_group_edits(is_scratch: Callable[[LayerSpec], bool], original: Callable[..., Mapping[str, object]],
                               layout: CacheLayout | None, *args: object, **kwargs: object) -> Mapping[str, object]:
    """Refuses to start if vLLM has split its blocks, and LMCache has not joined them again, which it does only for Mamba hybrids."""
    caches = original(layout, *args, **kwargs)
    if layout is None:
        return caches
    for group in layout.kv_cache_groups:
        if is_scratch(group.kv_cache_spec) or getattr(group, "host_resident", False):  # HiSparse has a larger pool in host memory.
            continue
        for name in group.layer_names:
            shape: Sequence[int] = getattr(caches.get(name), "shape", ())  # blocks, heads, tokens, values
            if len(shape) == 4 and (parts := shape[0] // layout.num_blocks) > 1:
                size = group.kv_cache_spec.block_size
                refuse(f"an MP server cannot serve this engine: vLLM splits each block of {size} tokens into blocks of {size // parts} for the "
                       f"attention backend of {name}, so the server would copy the wrong ones. "
                       "Reduce --block-size, or choose another --attention-backend.")
    return caches


def get_or_create_request_tracker(original: Callable[..., MPTracker], connector: MPConnector, request: Request) -> MPTracker:
    """Masks the tokens with the adapter and its files. The MP server separates tenants itself, and needs their names for its quotas."""
    known = connector.request_trackers.get(request.request_id)
    tracker = original(connector, request)
    if tracker is known:
        return tracker
    tracker.cache_salt = _scope.tenant_of(request)
    if not isinstance(tracker.max_offload_tokens, int):  # It comes from the client.
        tracker.max_offload_tokens = None
    if _UNLISTABLE.search(tracker.cache_salt):
        tracker.cache_salt = ""
    if _rules.is_cacheable(connector, request) and _is_listable(request):
        tags = _scope.adapter_tags(request)
        mask = _scope.mask(request.kvctrl_adapter, tags) if tags else ()
    else:
        mask, tracker.max_offload_tokens = _scope.mask(uuid.uuid4().hex, {}), 0  # It finds nothing, and stores nothing.
    if mask:  # The connector hashes this list in place of the request's first tokens.
        tracker.mm_adjusted_prompt_ids = list(_scope.masked(tracker.mm_adjusted_prompt_ids or request.all_token_ids[:len(mask)], mask))
    model = connector._vllm_config.model_config
    tracker.kvctrl_request, tracker.kvctrl_servers = request, connector.scheduler_adapter
    tracker.kvctrl_has_states = model.is_hybrid or model.is_attention_free
    return tracker


def _is_listable(request: Request) -> bool:
    """The request's tenant and tags become part of its objects' names."""
    tags = (f"{name} {value}" for name, value in (request.kv_transfer_params or {}).items() if name.startswith(_scope.TAG_PREFIX))
    return not any(map(_UNLISTABLE.search, (request.cache_salt or "", *tags)))


def get_store_metadata(original: Callable[..., MPStore | None], tracker: MPTracker, *args: object, **kwargs: object) -> MPStore | None:
    if _generations.is_stale(tracker.kvctrl_request):
        return None
    store = original(tracker, *args, **kwargs)
    return store if store is not None and _may_send(tracker, store) else None


def get_unfull_stores(original: Callable[..., list[tuple[MPStore, object]]], tracker: MPTracker, *args: object,
                      **kwargs: object) -> list[tuple[MPStore, object]]:
    if _generations.is_stale(tracker.kvctrl_request):
        return []
    return [(store, states) for store, states in original(tracker, *args, **kwargs) if _may_send(tracker, store)]


def _may_send(tracker: MPTracker, store: MPStore) -> bool:
    """Once the scheduler has given a frozen server up, lookups no longer hold requests back, but a rank can take another 10 s to notice.

    It would send the server the stores of all new requests until then, and their blocks would be held.
    """
    servers: MPSchedulerAdapter = tracker.kvctrl_servers
    return servers.is_healthy and not _reads_dropped_blocks(tracker, store)


def _reads_dropped_blocks(tracker: MPTracker, store: MPStore) -> bool:
    """Those are from before a sliding window. The server notices only chunks whose blocks are null in every layer."""
    if tracker.kvctrl_has_states:  # The null blocks of Mamba's layers are normal.
        return False
    return any(_rules.NULL_BLOCK in blocks for blocks in store.op.block_ids)


def request_finished(original: Callable[..., object], connector: MPConnector, request: Request, block_ids: list[int]) -> object:
    if request.request_id not in connector.request_trackers:  # It has ended before its lookup.
        _request_fields.remove(request, "cached_token_stats")
    return original(connector, request, block_ids)


def free_request(original: Callable[..., object], scheduler: Scheduler, request: Request, **kwargs: object) -> object:
    if kwargs.get("delay_free_blocks"):
        _loading.add(request.request_id)
    return original(scheduler, request, **kwargs)


def update_from_kv_xfer_finished(original: Callable[..., None], scheduler: Scheduler, reports: TransferReports) -> None:
    """Drops the store report of a request that ended during its load, whichever report arrives first."""
    reports.finished_sending = {name for name in reports.finished_sending or () if name in scheduler.requests and name not in _loading}
    _loading.difference_update(reports.finished_recving or ())
    original(scheduler, reports)
