"""Empties LMCache when vLLM resets its connector's cache. LMCache's connector has no reset, which vLLM takes for success.

Callers replace the weights either just before a reset or just after it. A rank therefore samples its weights both at the
reset and before the next step, and empties its cache again if they have changed in between.
"""

import asyncio
import concurrent.futures
import logging
import time
import uuid
from collections.abc import Callable
from typing import cast
from weakref import WeakSet

from . import _cache, _disk, _pins, _requests, _weights
from ._lmcache import CPU, DISK, P2P, Connector, DiskBackend, Engine, EngineCore, RankWorker, SchedulerOutput, VllmConfig

PD = "PDBackend"  # It holds a request's chunks only until that request has loaded them.
RESET_SECONDS = 120.0  # for a command that is running, and then again for the writes to disk

_logger = logging.getLogger(__package__)


class Rank:
    def __init__(self, engine: Engine, config: VllmConfig) -> None:
        self._engine, self._is_stage = engine, config.parallel_config.pipeline_parallel_size > 1
        cpu = engine.storage_manager.local_cpu_backend
        self._weights = _weights.Weights() if cpu is None else _weights.of(cpu)
        self._weights.identity = _weights.identify(config)
        self._is_verified = False

    def start(self, worker: RankWorker) -> None:
        self._weights.identity = self._identify(worker)
        self._is_verified = True

    def reset(self, worker: RankWorker, is_asleep: bool) -> bool:
        """Reports whether the rank can no longer load anything from before."""
        identity = self._weights.identity
        if self._is_stage:  # Its chunks also depend on the weights of earlier stages, so it can no longer vouch for them.
            identity = _weights.Identity(identity.settings, "", uuid.uuid4().hex)
        elif not is_asleep:  # A sleeping GPU's memory is not mapped.
            identity = self._identify(worker)
        self._is_verified = self._is_stage
        obstacle = self._empty(identity)
        if obstacle:
            _logger.error("kvctrl-lmcache: the reset has failed, because %s", obstacle)
        return not obstacle

    def verify(self, worker: RankWorker) -> None:
        if self._is_verified:
            return
        if self._identify(worker) != self._weights.identity:
            self.reset(worker, is_asleep=False)  # Until now, it has accepted moves from engines with the old weights.
        self._is_verified = True

    def _identify(self, worker: RankWorker) -> _weights.Identity:
        previous, memory = self._weights.identity, _weights.sample_tensors(worker.get_model().parameters())
        return _weights.Identity(previous.settings, previous.checkpoint if previous.memory in ("", memory) else "", memory)

    def _empty(self, identity: _weights.Identity) -> str | None:
        """Returns what may have survived. It waits for the running command, which could otherwise restore chunks."""

        def empty() -> str | None:
            with self._weights.changing_to(identity):
                return _empty(self._engine)

        async def between_commands() -> str | None:
            return empty()

        worker = self._engine.lmcache_worker
        if worker is None:
            return empty()
        try:
            return asyncio.run_coroutine_threadsafe(between_commands(), worker.loop).result(2 * RESET_SECONDS)
        except concurrent.futures.TimeoutError:
            return "a command or the disk is still busy"


_ranks: list[Rank] = []  # A process of vLLM has at most one.
_connectors: WeakSet[Connector] = WeakSet()


def add_rank(engine: Engine, config: VllmConfig) -> None:
    if engine.storage_manager is not None:  # With MLA, only one rank stores.
        _ranks.append(Rank(engine, config))


def init_connector_state(original: Callable[..., None], connector: Connector, *args: object) -> None:
    original(connector, *args)
    _connectors.add(connector)


def reset_prefix_cache(original: Callable[..., bool], core: EngineCore, reset_running_requests: bool = False, reset_connector: bool = False) -> bool:
    """Runs beside the scheduler. Each rank gets the call after the steps that were scheduled before, and so after their stores."""
    has_succeeded = original(core, reset_running_requests, reset_connector)
    if not reset_connector:
        return has_succeeded
    for connector in _connectors:
        if connector.lookup_client is not None:
            for request in core.scheduler.requests:
                connector.lookup_client.clear_lookup_status(request)  # Waiting requests look up again.
    results = core.model_executor.collective_rpc(reset_rank, args=(core.model_executor.is_sleeping,))
    return has_succeeded and all(results)


def reset_rank(worker: RankWorker, is_asleep: bool) -> bool:
    return all(rank.reset(worker, is_asleep) for rank in _ranks)


def compile_or_warm_up_model(worker: RankWorker) -> object:
    """The first call that a worker gets after it has created its connector."""
    result = worker.worker.compile_or_warm_up_model()
    for rank in _ranks:
        rank.start(worker)
    return result


def execute_model(original: Callable[..., object], worker: RankWorker, output: SchedulerOutput, *args: object, **kwargs: object) -> object:
    if output.num_scheduled_tokens:  # An empty step can precede the new weights.
        for rank in _ranks:
            rank.verify(worker)
    return original(worker, output, *args, **kwargs)


def _empty(engine: Engine) -> str | None:
    backends = engine.storage_manager.storage_backends
    if CPU in backends:
        cpu = engine.storage_manager.local_cpu_backend
        keys = cpu.get_keys()
        _pins.cut(cpu, keys)
        _cache.evict(cpu, keys)
    _requests.release_all(engine)  # A lookup that has timed out may still be running, but it can no longer find those chunks.
    if DISK in backends and not _empty_disk(engine, cast(DiskBackend, backends[DISK])):
        return "the disk is still in use"
    if shared := sorted(backends.keys() - {CPU, DISK, P2P, PD}):
        return f"LMCache cannot empty {' or '.join(shared)}. If the weights have changed, stop the engines and empty it with its own tools"
    return None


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
