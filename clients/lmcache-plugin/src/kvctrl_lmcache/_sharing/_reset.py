"""Keeps LMCache from serving the chunks of old weights. LMCache's connector has no reset, which vLLM takes for success.

Callers replace the weights either just before a reset or just after it. After any reset, and before the next lookup, the
scheduler therefore has all ranks compute a checksum of their weights, and empties their caches if it has changed. It also checks
during the reset and when the engine resumes, so that the index and moves do not have to wait for a request.
"""

import dataclasses
import logging
import uuid
from collections.abc import Callable
from contextvars import ContextVar
from weakref import WeakKeyDictionary, WeakSet

from .._cache import _emptying, _lookups
from .._lmcache import Adapter, Connector, Engine, EngineCore, Executor, RankWorker
from .._worker import _exit, _nodes
from . import _checksum, _keys, _weights


@dataclasses.dataclass
class _Cache:
    """What the scheduler knows about the chunks of its ranks."""

    identity: _weights.Identity
    can_miss_changes: bool
    adapter_ids: dict[tuple[str, str], int] = dataclasses.field(default_factory=dict)  # by name and path


_logger = logging.getLogger(__package__)
_is_pausing: ContextVar[bool] = ContextVar("is_pausing", default=False)
_is_waking_weights: ContextVar[bool] = ContextVar("is_waking_weights", default=False)
_connectors: WeakSet[Connector] = WeakSet()  # of this process: the scheduler's, a rank's, or both
_caches: WeakKeyDictionary[Executor, _Cache] = WeakKeyDictionary()
_unverified: WeakSet[EngineCore] = WeakSet()  # from a reset to the next lookup


def add_connector(connector: Connector) -> None:
    _connectors.add(connector)


def init_kv_output_aggregator(original: Callable[..., None], executor: Executor, connector: object) -> None:
    """vLLM calls this once the scheduler and all ranks have their connectors, however it sizes their caches."""
    original(executor, connector)
    _nodes.connect(executor)
    config = executor.vllm_config
    settings = _weights.digest_settings(config, any(executor.collective_rpc(rank_has_long_rope, args=())))
    checksum, is_complete = _checksum_of(executor)
    identity = _weights.Identity(settings, checksum, _weights.describe_division(config.parallel_config))
    _start_process(identity)  # With enable_scheduler_bypass_lookup, the scheduler makes keys too.
    executor.collective_rpc(start_rank, args=(identity,))
    # The checksum does not cover adapters, which can be replaced without add_lora.
    _caches[executor] = _Cache(identity, can_miss_changes=config.lora_config is not None or not is_complete)


def _start_process(identity: _weights.Identity) -> None:
    _keys.set_settings(identity.settings)
    _exit.mark_started()


def add_lora(original: Callable[..., bool], core: EngineCore, adapter: Adapter) -> bool:
    """An adapter that is loaded again from the same path keeps its scope, so it counts as new weights."""
    result = original(core, adapter)
    if cache := _caches.get(core.model_executor):
        key = adapter.lora_name, adapter.lora_path
        # Each API server adds the adapters of --lora-modules, under the same IDs.
        if key in cache.adapter_ids and (adapter.load_inplace or cache.adapter_ids[key] != adapter.lora_int_id):
            cache.identity = _unlike_any(cache.identity)
        cache.adapter_ids[key] = adapter.lora_int_id
    return result


def reset_caches(original: Callable[..., None], core: EngineCore, *args: object, **kwargs: object) -> None:
    """vLLM calls this for a sleep or a pause. It then requests an external reset, and stays paused if that fails."""
    with _lookups.setting(_is_pausing, True):
        original(core, *args, **kwargs)


def reset_prefix_cache(original: Callable[..., bool], core: EngineCore, reset_running_requests: bool = False, reset_connector: bool = False) -> bool:
    has_succeeded, executor = original(core, reset_running_requests, reset_connector), core.model_executor
    if executor not in _caches:
        return has_succeeded  # Another engine of this process has installed the repairs.
    cache, identity = _caches[executor], _current_identity(executor)
    if has_succeeded:
        _unverified.add(core)
    elif identity != cache.identity:
        # vLLM keeps blocks of the old weights, which requests can store again. The next reset must therefore find a change too.
        identity = _unlike_any(identity)
    may_have_changed = identity != cache.identity or (reset_connector and cache.can_miss_changes)
    is_external = reset_connector and not _is_pausing.get()
    if may_have_changed:
        executor.collective_rpc(abandon_rank_stores, args=())
    if may_have_changed or is_external:
        has_succeeded &= _empty(core, identity)
    if is_external:
        has_succeeded &= _succeeds(executor, check_rank_stores)
    return has_succeeded


def wake_up(original: Callable[..., object], core: EngineCore, *args: object, **kwargs: object) -> object:
    with _lookups.setting(_is_waking_weights, "weights" in core.model_executor.sleeping_tags):
        return original(core, *args, **kwargs)


def resume_scheduler(original: Callable[..., None], core: EngineCore) -> None:
    if core in _unverified and not _is_waking_weights.get():  # After a sleep at level 2, they are garbage until they are reloaded.
        _empty_if_changed(core)
    original(core)


def verify_weights() -> None:
    """Call it before a lookup."""
    while _unverified:
        _empty_if_changed(_unverified.pop())


def _empty_if_changed(core: EngineCore) -> None:
    executor = core.model_executor
    if (identity := _current_identity(executor)) != _caches[executor].identity:
        executor.collective_rpc(abandon_rank_stores, args=())
        _empty(core, identity)


def _current_identity(executor: Executor) -> _weights.Identity:
    known = _caches[executor].identity
    if executor.is_sleeping:  # The GPU's memory is not mapped.
        return known
    checksum, _ = _checksum_of(executor)
    return dataclasses.replace(known, checksum=checksum)


def _unlike_any(identity: _weights.Identity) -> _weights.Identity:
    """Returns an identity from which the next checksum differs."""
    return dataclasses.replace(identity, checksum=uuid.uuid4().hex)


def _checksum_of(executor: Executor) -> tuple[str, bool]:
    """Combines the checksums of all ranks, because each rank's chunks also depend on the weights of the others."""
    checksums, are_complete = zip(*executor.collective_rpc(checksum_rank, args=()))
    return _weights.digest(checksums), all(are_complete)


def _empty(core: EngineCore, identity: _weights.Identity) -> bool:
    """Each rank gets the call after the steps that were scheduled before, and so after their stores."""
    for connector in _connectors:
        if connector.lookup_client is not None:
            for request in core.scheduler.requests:
                connector.lookup_client.clear_lookup_status(request)  # Waiting requests look up again.
    if not _succeeds(core.model_executor, empty_rank, identity):
        return False  # The old identity makes the next reset try again.
    _caches[core.model_executor].identity = identity
    return True


def _succeeds(executor: Executor, step: Callable[..., str | None], *args: object) -> bool:
    """Runs a step of a reset, for which each rank returns its obstacle."""
    obstacles = sorted({obstacle for obstacle in executor.collective_rpc(step, args=args) if obstacle})
    if obstacles:
        _logger.error("kvctrl-lmcache: the reset has failed, because %s", " and ".join(obstacles))
    return not obstacles


# The remaining functions run on each rank.


def checksum_rank(worker: RankWorker) -> tuple[str, bool]:
    return _checksum.of_model(worker.get_model())


def rank_has_long_rope(worker: RankWorker) -> bool:
    return _weights.has_long_rope(worker.get_model())


def start_rank(_worker: RankWorker, identity: _weights.Identity) -> None:
    _start_process(identity)
    if engine := _storing_engine():
        _emptying.weights(engine).identity = identity


def abandon_rank_stores(_worker: RankWorker) -> None:
    if engine := _storing_engine():
        _emptying.abandon_shared_stores(engine)


def empty_rank(_worker: RankWorker, identity: _weights.Identity) -> str | None:
    return _emptying.empty(engine, identity) if (engine := _storing_engine()) else None


def check_rank_stores(_worker: RankWorker) -> str | None:
    shared = _emptying.shared(engine) if (engine := _storing_engine()) else []
    return f"LMCache cannot empty {' or '.join(shared)}" if shared else None


def _storing_engine() -> Engine | None:
    """With save_only_first_rank, the other ranks have none."""
    engines = (connector.lmcache_engine for connector in _connectors if connector.kv_caches)
    return next((engine for engine in engines if engine and engine.storage_manager), None)
