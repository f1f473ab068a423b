"""Repairs LMCache's connector for vLLM, so that it keeps three rules:

1. Every promised chunk is loaded, or its request fails.
2. Nothing that was computed from a failed load is served or stored, on any rank.
3. A request releases its chunks however it ends.
"""

import copy
import logging
from collections.abc import Callable
from contextvars import ContextVar
from weakref import WeakKeyDictionary

import torch

from ._cache import _cpu, _lookups
from ._failed_loads import Failures, Schedule
from ._gpu import _layers, _self_test, _spare_memory
from ._lmcache import Connector, Entry, ForwardContext, Key, NewRequest, Scheduler, SchedulerOutput, StepMetadata, StorageManager, Tracker
from ._sharing import _ranks, _rules
from ._worker import _exit, _start

_logger = logging.getLogger(__package__)
_schedules: WeakKeyDictionary[Connector, Schedule] = WeakKeyDictionary()  # of the scheduler's connector
_failures: WeakKeyDictionary[Connector, Failures] = WeakKeyDictionary()  # of a rank's
_saving: ContextVar[Connector | None] = ContextVar("saving", default=None)


def init_connector_state(original: Callable[..., None], connector: Connector, *args: object) -> None:
    _exit.watch()
    _start.check(connector)
    original(connector, *args)
    _ranks.connectors.add(connector)


def register_kv_caches(original: Callable[..., None], connector: Connector, kv_caches: dict[str, torch.Tensor]) -> None:
    if engine := connector.lmcache_engine:
        _start.check_disaggregation(connector)
        _layers.check(connector, engine, kv_caches)
        _spare_memory.withdraw(None, "the engine is starting")
        _self_test.check(engine, list(kv_caches.values()))
    original(connector, kv_caches)
    _start.check(connector)  # A rank creates its storage only now.


def from_new_request(original: Callable[..., Tracker], config: object, request: NewRequest, num_tokens: int, *args: object,
                     **kwargs: object) -> Tracker:
    """Includes the output of a preempted request. Its lookup covers that, but LMCache would load only its prompt."""
    if request.prompt_token_ids is None:  # The prompt consists of embeddings. It is not cached, but LMCache counts its tokens.
        request = copy.copy(request)
        request.prompt_token_ids = [0] * len(request.prompt_embeds)
    tracker = original(config, request, num_tokens, *args, **kwargs)
    if tokens := getattr(request, "prefill_token_ids", None):  # The V2 model runner resumes requests as new ones.
        tracker.token_ids = list(tokens[:num_tokens])
    return tracker


def build_connector_meta(tracker: type[Tracker], original: Callable[..., StepMetadata], connector: Connector,
                         output: SchedulerOutput) -> StepMetadata:
    """Tells the ranks the step's number, and what the scheduler expects them to load."""
    metadata = original(connector, output)
    if connector.lookup_client is not None:
        _rules.track_mock_requests(tracker.from_new_request, connector, output)
    _rules.restrict_step(connector, metadata)
    if connector not in _schedules:
        _schedules[connector] = Schedule(connector._vllm_config.max_concurrent_batches)
    trackers, size = connector._request_trackers, connector._block_size
    blocks = {request: trackers[request].allocated_block_ids for request in output.num_scheduled_tokens if request in trackers}
    metadata.kvctrl_step, metadata.kvctrl_loads = _schedules[connector].add(blocks), {}
    for request in metadata.requests:
        if (load := request.load_spec) and load.can_load:
            start, end = load.vllm_cached_tokens, load.lmcache_cached_tokens
            metadata.kvctrl_loads[request.req_id] = end, blocks[request.req_id][start // size:(end + size - 1) // size]
    return metadata


def start_load_kv(original: Callable[..., None], connector: Connector, context: ForwardContext, **kwargs: object) -> None:
    """Checks the loads against the scheduler's expectations. LMCache notices only chunks that it tries to load."""
    metadata = connector._parent._get_connector_metadata()
    if connector.use_layerwise or not getattr(metadata, "kvctrl_loads", None):
        return original(connector, context, **kwargs)
    with _lookups.recording_loads() as loaded:
        original(connector, with_attention_metadata(context), **kwargs)
    for request, (promised, blocks) in metadata.kvctrl_loads.items():
        if loaded.get(request, 0) < promised:
            _logger.error("kvctrl-lmcache: request %s fails, because its %d cached tokens could not be loaded", request, promised)
            connector._invalid_block_ids.update(blocks)
            _failures_of(connector).record(metadata.kvctrl_step)


def with_attention_metadata(context: ForwardContext) -> ForwardContext:
    """Before a full CUDA graph, the context has none. LMCache does not use it, but then skips all loads."""
    if context.attn_metadata is None:
        context = copy.copy(context)
        context.attn_metadata = {}
    return context


def wait_for_save(original: Callable[..., None], connector: Connector) -> None:
    if engine := connector.lmcache_engine:
        engine.get_kv_events()  # Discards the previous step's events. If anything publishes them, it has taken them by now.
    with _lookups.setting(_saving, connector):
        original(connector)


def batched_put(original: Callable[..., None], storage: StorageManager, keys: list[Key], memory_objs: list[Entry], *args: object,
                **kwargs: object) -> None:
    """Drops the chunks of a step that a failed load may have affected. Only now is it certain that the GPU has run that step."""
    if connector := _saving.get():
        step = getattr(connector._parent._get_connector_metadata(), "kvctrl_step", None)
        if step is not None and _failures_of(connector).may_affect(step):
            return _cpu.release(memory_objs)
    original(storage, keys, memory_objs, *args, **kwargs)


def handle_invalid_blocks(original: Callable[..., set[str]], scheduler: Scheduler, invalid: set[int], *args: object) -> set[str]:
    """Fails every request that has used the blocks, and removes what it has computed from vLLM's prefix cache.

    vLLM looks only at running requests. If one is aborted while its load fails, its blocks would be hits for later requests.
    """
    if scheduler.recompute_kv_load_failures:
        _logger.warning("kvctrl-lmcache ignores kv_load_failure_policy=recompute, which gives wrong answers with in-process LMCache")
        scheduler.recompute_kv_load_failures = False
    failed = original(scheduler, invalid, *args)
    for schedule in _schedules.values():
        requests, blocks = schedule.dependents(invalid)
        scheduler.kv_cache_manager.evict_blocks(blocks)
        failed |= requests
    return failed


def get_finished(original: Callable[..., object], connector: Connector, finished_req_ids: set[str]) -> object:
    if (engine := connector.lmcache_engine) is not None:
        for request in finished_req_ids:
            _lookups.finish(engine, request)
    return original(connector, finished_req_ids)


def _failures_of(connector: Connector) -> Failures:
    if connector not in _failures:
        parallel, steps_in_flight = connector._vllm_config.parallel_config, connector._vllm_config.max_concurrent_batches
        store = torch.distributed.distributed_c10d._get_default_store() if parallel.world_size > 1 else None
        _failures[connector] = Failures(steps_in_flight, store, f"kvctrl/failed-step/{parallel.data_parallel_rank}")
    return _failures[connector]
