"""Notices when an engine's weights may have changed. LMCache's connector has no reset, which vLLM takes for success.

Callers replace the weights with a call to the ranks, or by other means just before or after a reset. After either, and before the
next step, the scheduler therefore has all ranks compute a checksum of their weights. It also checks during a reset and when the
engine resumes, so that the index and moves do not have to wait for a request.
"""

import logging
import re
from collections.abc import Callable
from contextvars import ContextVar
from functools import partial
from weakref import WeakKeyDictionary

from .._cache import _lookups
from .._lmcache import Adapter, CacheLayout, EmbeddingClient, EngineCore, Executor, Request
from .._worker import _exit, _nodes
from . import _adapter_reads, _checkpoint, _ranks
from ._tracker import Tracker, ask_ranks

# The beginnings of the methods after which no checksum is needed. vLLM 0.36 calls has_incomplete_weight_update to see if it is ready.
HARMLESS_CALLS = "get_", "has_", "list_", "compute_", "release_late_interaction", "flush_aux_output"
ADAPTER_CALLS = re.compile("lora|adapter|weight(?!_transfer_engine)")  # the methods that may replace an adapter in a rank's memory

_logger = logging.getLogger(__package__)
_is_pausing: ContextVar[bool] = ContextVar("is_pausing", default=False)
_is_waking_weights: ContextVar[bool] = ContextVar("is_waking_weights", default=False)
_trackers: WeakKeyDictionary[Executor, Tracker] = WeakKeyDictionary()  # Other engines of the process may have no LMCache.


def initialize_from_config(original: Callable[..., None], executor: Executor, layouts: list[CacheLayout]) -> None:
    """The ranks are about to register with their MP servers, and need their name first."""
    if executor not in _trackers and _checkpoint.uses_mp_server(executor.vllm_config):
        _trackers[executor] = Tracker(executor, layouts)
    original(executor, layouts)


def init_kv_output_aggregator(original: Callable[..., None], executor: Executor, connector: object) -> None:
    """vLLM calls this once the scheduler and all ranks have their in-process connectors, however it sizes their caches."""
    original(executor, connector)
    _nodes.connect(executor)
    if executor not in _trackers:
        _trackers[executor] = Tracker(executor)
    _trackers[executor].start(executor)
    _trackers[executor].keep_disks(executor)
    _exit.mark_started()
    ask_ranks(executor, _exit.mark_started)


def embed(original: Callable[..., None], client: EmbeddingClient, *args: object, **kwargs: object) -> None:
    """A program that runs the engine in its own process, as a trainer does, can replace the weights at any time."""
    original(client, *args, **kwargs)
    executor = client.engine_core.model_executor
    if tracker := _trackers.get(executor):
        tracker.is_embedded = True
        tracker.is_verified = False  # It needs no reset before its first request, although a disk or a store may have chunks.


def collective_rpc(original: Callable[..., object], core: EngineCore, method: object, *args: object, **kwargs: object) -> object:
    """Worker extensions choose their own names, so nearly any method counts as a possible update."""
    tracker = _trackers.get(core.model_executor)
    if tracker and not (isinstance(method, str) and method.startswith(HARMLESS_CALLS)):
        tracker.is_verified, tracker.was_called = False, True
        tracker.adapters.forget_memory()
        if isinstance(method, str) and ADAPTER_CALLS.search(method):
            tracker.adapters.doubt_all(f"the ranks have run {method}", tracker.listener(core))
    return original(core, method, *args, **kwargs)


def add_lora(original: Callable[..., bool], core: EngineCore, adapter: Adapter) -> bool:
    tracker, load = _trackers.get(core.model_executor), partial(original, core, adapter)
    return tracker.adapters.add(adapter, load, tracker.listener(core)) if tracker else load()


def evict_adapters(original: Callable[..., object], core: EngineCore, *args: object, **kwargs: object) -> object:
    """Wraps the other calls that can change which adapters the ranks have. An idle data-parallel rank drops them all."""
    if tracker := _trackers.get(core.model_executor):
        tracker.adapters.forget_memory()
    return original(core, *args, **kwargs)


def admit_request(original: Callable[..., None], core: EngineCore, request: Request, *args: object, **kwargs: object) -> None:
    if tracker := _trackers.get(core.model_executor):
        tracker.admit(core, request)
    original(core, request, *args, **kwargs)


def step(original: Callable[..., object], core: EngineCore, *args: object, **kwargs: object) -> object:
    """An engine also steps while it is paused, when its weights can be garbage."""
    tracker = _trackers.get(core.model_executor)
    if tracker and core.scheduler.has_unfinished_requests():
        if not tracker.is_verified:
            verify_weights(tracker, core)
        tracker.has_blocks = True
        if core.vllm_config.lora_config is not None:
            with _adapter_reads.stepping(tracker, core):
                return original(core, *args, **kwargs)
    return original(core, *args, **kwargs)


def verify_weights(tracker: Tracker, core: EngineCore) -> None:
    tracker.verify(core)
    tracker.is_verified = not core.model_executor.is_sleeping


def reset_caches(original: Callable[..., None], core: EngineCore, *args: object, **kwargs: object) -> None:
    """vLLM calls this for a sleep or a pause. It then requests an external reset, and stays paused if that fails."""
    with _lookups.setting(_is_pausing, True):
        original(core, *args, **kwargs)


def reset_prefix_cache(original: Callable[..., bool], core: EngineCore, reset_running_requests: bool = False, reset_connector: bool = False) -> bool:
    has_succeeded, tracker = original(core, reset_running_requests, reset_connector), _trackers.get(core.model_executor)
    if tracker is None:
        return has_succeeded
    if has_succeeded:
        tracker.forget_blocks()
        tracker.is_verified = False
    is_external = reset_connector and not _is_pausing.get()
    has_succeeded &= tracker.reset(core, must_empty=is_external, distrust=reset_connector)
    if is_external and (stores := sorted(set().union(*ask_ranks(core.model_executor, _ranks.shared_stores)))):
        _logger.error("kvctrl-lmcache: the reset has failed, because LMCache cannot empty %s", " or ".join(stores))
        return False
    return has_succeeded


def skip_lmcaches_reset(_original: object, _connector: object) -> None:
    """vLLM takes None for success. Right after it, reset_prefix_cache empties the ranks if it must."""


def wake_up(original: Callable[..., object], core: EngineCore, *args: object, **kwargs: object) -> object:
    with _lookups.setting(_is_waking_weights, "weights" in core.model_executor.sleeping_tags):
        return original(core, *args, **kwargs)


def resume_scheduler(original: Callable[..., None], core: EngineCore) -> None:
    tracker = _trackers.get(core.model_executor)
    if tracker and not tracker.is_verified and not _is_waking_weights.get():  # After a sleep at level 2, they are garbage until they are reloaded.
        tracker.verify(core)
    original(core)
