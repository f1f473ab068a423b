"""Feeds the usage of an engine's first rank. The other ranks serve the same requests, so they count nothing.

Only the scheduler knows what vLLM had cached, and only a rank sends heartbeats. The numbers travel with the step that starts a request.
"""

import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from .._lmcache import Connector, Engine, EventSender, Key, Request, SchedulerOutput, StepMetadata, Worker
from ._usage import CLEARED, EVICTED, Prompt, Usage

_by_worker: WeakKeyDictionary[Worker, Usage] = WeakKeyDictionary()


def usage_of(worker: Worker | None) -> Usage | None:
    if worker is None or worker.worker_id != min(worker.config.lmcache_worker_ids or [0]):
        return None
    return _by_worker.get(worker) or _by_worker.setdefault(worker, Usage(worker.config.chunk_size))


def update_state_after_alloc(original: Callable[..., None], connector: Connector, request: Request, num_external_tokens: int) -> None:
    """If vLLM has several connectors, the number is 0 for all but the one that loads."""
    if num_external_tokens:
        request.kvctrl_has_hit = True
    if connector.config.enable_pd and connector.config.pd_role != "sender" and "disagg_spec" not in (request.kv_transfer_params or {}):
        found = connector.load_specs.get(request.request_id)
        request.kvctrl_is_prefilled = found is not None and found.lmcache_cached_tokens > 0  # even if vLLM has it all
    original(connector, request, num_external_tokens)


def build_connector_meta(original: Callable[..., StepMetadata], connector: Connector, output: SchedulerOutput) -> StepMetadata:
    """Adds the prompts that begin in this step, with the numbers that vLLM will report as their cached_tokens."""
    metadata = original(connector, output)
    if not output.scheduled_new_reqs:
        return metadata
    metadata.kvctrl_prompts = []
    for new in output.scheduled_new_reqs:
        request = connector._unfinished_requests.get(new.req_id)
        if request is None or request.num_preemptions or (stats := request.prefill_stats) is None:
            continue
        loaded = stats.num_external_cached_tokens if getattr(request, "kvctrl_has_hit", False) else 0
        is_from_other_connector = stats.num_external_cached_tokens > loaded and (request.kv_transfer_params or {}).get("remote_engine_id")
        if is_from_other_connector or getattr(request, "kvctrl_is_prefilled", False):
            metadata.kvctrl_is_decoder = True
            continue  # A prefiller has sent this prompt, and counted it.
        metadata.kvctrl_prompts.append((new.req_id, stats.num_prompt_tokens, stats.num_cached_tokens - loaded, loaded))
    return metadata


def start_load_kv(original: Callable[..., None], connector: Connector, *args: object, **kwargs: object) -> None:
    if (engine := connector.lmcache_engine) and (usage := usage_of(engine.lmcache_worker)):
        step = vars(connector._parent._get_connector_metadata())
        usage.is_decoder = usage.is_decoder or "kvctrl_is_decoder" in step or connector.kv_role == "kv_consumer"
        for prompt in step.pop("kvctrl_prompts", ()):
            usage.serve(Prompt(*prompt))
    original(connector, *args, **kwargs)


def lookup(original: Callable[..., int], engine: Engine, *args: Any, **kwargs: Any) -> int:
    found = original(engine, *args, **kwargs)
    if kwargs.get("hashes") and (usage := usage_of(engine.lmcache_worker)):  # Only the scheduler's lookups of a prompt have them.
        usage.look_up(kwargs.get("lookup_id", ""), kwargs["hashes"], found)
    return found


def add_event(admission: object, original: Callable[..., None], sender: EventSender, op_type: object, key: int) -> None:
    original(sender, op_type, key)
    worker = sender.lmcache_worker
    if (usage := usage_of(worker)) is None:
        return
    if op_type is admission:
        usage.admit(key, sender.location)
    else:  # Commands and resets run on the worker's thread.
        usage.remove(key, sender.location, CLEARED if threading.current_thread() is worker.thread else EVICTED)


def mark_from_peer(engine: Engine, keys: list[Key]) -> None:
    if usage := usage_of(engine.lmcache_worker):
        usage.mark_from_peer(key.chunk_hash for key in keys)
