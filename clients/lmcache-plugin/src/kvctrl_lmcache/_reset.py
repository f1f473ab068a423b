"""Empties LMCache when vLLM resets its connector's cache. LMCache's connector has no reset, which vLLM takes for success.

Callers replace the weights either just before a reset or just after it. A rank therefore samples its weights both at the
reset and before the next step, and empties its cache again if they have changed in between.

LMCache cannot empty a shared store. A rank uses one only while it is known to have the weights that it started with, so
that it can still sleep or pause.
"""

import asyncio
import concurrent.futures
import dataclasses
import logging
import time
import uuid
from collections.abc import Callable
from contextvars import ContextVar
from typing import cast
from weakref import WeakSet

from . import _cache, _disk, _pins, _requests, _weights
from ._lmcache import CPU, DISK, P2P, Connector, DiskBackend, Engine, EngineCore, Executor, RankWorker, StorageManager

PD = "PDBackend"  # It holds a request's chunks only until that request has loaded them.
RESET_SECONDS = 120.0  # for a command that is running, and then again for the writes to disk

_logger = logging.getLogger(__package__)
_is_pausing: ContextVar[bool] = ContextVar("is_pausing", default=False)


class Rank:
    def __init__(self, engine: Engine, worker: RankWorker) -> None:
        self._engine, self._worker = engine, worker
        self._has_pipeline_stages = worker.vllm_config.parallel_config.pipeline_parallel_size > 1
        cpu = engine.storage_manager.local_cpu_backend
        self._weights = _weights.Weights() if cpu is None else _weights.of(cpu)
        self._weights.identity = dataclasses.replace(_weights.identify(worker.vllm_config), memory=self._sample())
        self._awaits_weights = False  # from a reset to the next step
        # The samples cover neither an earlier stage, nor an adapter that is reloaded from its old path, nor every kind of tensor.
        self._can_miss_changes = (self._has_pipeline_stages or worker.vllm_config.lora_config is not None
                                  or not _weights.can_sample(worker.get_model().parameters()))

    def reset(self, is_asleep: bool, is_pausing: bool = False) -> bool:
        """Reports whether the rank's stores are empty. For a pause, the shared ones do not count."""
        identity = self._weights.identity
        if self._has_pipeline_stages:  # Its chunks also depend on the weights of earlier stages, so it matches no other rank from now on.
            identity = _weights.Identity(identity.settings, "", uuid.uuid4().hex)
        elif not is_asleep and (memory := self._sample()) != identity.memory:  # A sleeping GPU's memory is not mapped.
            identity = _weights.Identity(identity.settings, "", memory)
        self._awaits_weights = not self._has_pipeline_stages
        if self._can_miss_changes or identity != self._weights.identity:
            abandon_shared_stores(self._engine)
        obstacle = self._remove_chunks(identity)
        if not obstacle and not is_pausing and (shared := _shared_stores(self._engine)):
            obstacle = f"LMCache cannot empty {' or '.join(shared)}"
        if obstacle:
            _logger.error("kvctrl-lmcache: the reset has failed, because %s", obstacle)
        return not obstacle

    def verify(self) -> None:
        if self._awaits_weights and self._sample() != self._weights.identity.memory:
            self.reset(is_asleep=False, is_pausing=True)  # Until now, it has accepted moves from engines with the old weights.
        self._awaits_weights = False

    def _sample(self) -> str:
        return _weights.sample_tensors(self._worker.get_model().parameters())

    def _remove_chunks(self, identity: _weights.Identity) -> str | None:
        """Returns the reason why some may have survived. It waits for the running command, which could restore others."""

        def remove() -> str | None:
            with self._weights.changing_to(identity):
                return _remove_all(self._engine)

        async def between_commands() -> str | None:
            return remove()

        worker = self._engine.lmcache_worker
        if worker is None:
            return remove()
        try:
            return asyncio.run_coroutine_threadsafe(between_commands(), worker.loop).result(2 * RESET_SECONDS)
        except concurrent.futures.TimeoutError:
            return "a command or the disk is still busy"


_connectors: WeakSet[Connector] = WeakSet()  # of this process: the scheduler's, a rank's, or both
_ranks: list[Rank] = []  # at most one
_abandoned: set[str] = set()  # the shared stores that it no longer uses


def init_connector_state(original: Callable[..., None], connector: Connector, *args: object) -> None:
    original(connector, *args)
    _connectors.add(connector)


def init_kv_output_aggregator(original: Callable[..., None], executor: Executor, connector: object) -> None:
    """vLLM calls this once the scheduler and all ranks have their connectors, however it sizes their caches."""
    original(executor, connector)
    executor.collective_rpc(start_rank, args=())


def start_rank(worker: RankWorker) -> None:
    engines = {connector.lmcache_engine for connector in _connectors if connector.kv_caches}
    _ranks[:] = [Rank(engine, worker) for engine in engines if engine and engine.storage_manager]  # With MLA, only one rank stores.


def reset_caches(original: Callable[..., None], core: EngineCore, *args: object, **kwargs: object) -> None:
    """vLLM calls this for a sleep or a pause, and stays paused if the reset fails."""
    with _requests.setting(_is_pausing, True):
        original(core, *args, **kwargs)


def reset_prefix_cache(original: Callable[..., bool], core: EngineCore, reset_running_requests: bool = False, reset_connector: bool = False) -> bool:
    """Runs beside the scheduler. Each rank gets the call after the steps that were scheduled before, and so after their stores."""
    has_succeeded = original(core, reset_running_requests, reset_connector)
    if not reset_connector:
        return has_succeeded
    for connector in _connectors:
        if connector.lookup_client is not None:
            for request in core.scheduler.requests:
                connector.lookup_client.clear_lookup_status(request)  # Waiting requests look up again.
    results = core.model_executor.collective_rpc(reset_rank, args=(core.model_executor.is_sleeping, _is_pausing.get()))
    return has_succeeded and all(results)


def reset_rank(_worker: RankWorker, is_asleep: bool, is_pausing: bool) -> bool:
    return all(rank.reset(is_asleep, is_pausing) for rank in _ranks)


def verify_weights() -> None:
    """Call it before a step's loads and stores."""
    for rank in _ranks:
        rank.verify()


def abandon_shared_stores(engine: Engine) -> None:
    for name in set(_shared_stores(engine)) - _abandoned:
        _logger.warning("kvctrl-lmcache: the weights may have changed, so this engine does not use %s until it restarts. "
                        "If they have, empty that store with its own tools first", name)
        _abandoned.add(name)
        engine.storage_manager.set_backend_bypass(name, True)


def set_backend_bypass(original: Callable[..., None], storage: StorageManager, backend_name: str, bypassed: bool) -> None:
    """LMCache's health monitor ends a bypass when the store recovers."""
    original(storage, backend_name, bypassed or backend_name in _abandoned)


def _remove_all(engine: Engine) -> str | None:
    backends = engine.storage_manager.storage_backends
    if CPU in backends:
        cpu = engine.storage_manager.local_cpu_backend
        keys = cpu.get_keys()
        _pins.cut(cpu, keys)
        _cache.evict(cpu, keys)
    _requests.release_all(engine)  # A lookup that has timed out may still be running, but it can no longer find those chunks.
    if DISK in backends and not _empty_disk(engine, cast(DiskBackend, backends[DISK])):
        return "the disk is still in use"
    return None


def _shared_stores(engine: Engine) -> list[str]:
    return sorted(engine.storage_manager.storage_backends.keys() - {CPU, DISK, P2P, PD})


def _empty_disk(engine: Engine, disk: DiskBackend) -> bool:
    deadline = time.monotonic() + RESET_SECONDS
    while True:
        is_writing = bool(disk.disk_worker.put_tasks)
        with disk.disk_lock:
            keys = list(disk.dict)
        _pins.cut(disk, keys)
        _disk.evict(disk, keys)
        if not is_writing and not disk.dict:
            return True
        if time.monotonic() > deadline:
            return False
        time.sleep(_cache.POLL_SECONDS)
        _requests.release_all(engine)
