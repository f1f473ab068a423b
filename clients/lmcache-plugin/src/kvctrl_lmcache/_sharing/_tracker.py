"""What the scheduler knows about the weights and adapters of its ranks, and what it does when they change."""

import dataclasses
import logging
import uuid
from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeVar

from .._lmcache import Adapter, CacheLayout, EngineCore, Executor, Request
from .._mp import _names
from . import _adapters, _generations, _origins, _plugins, _ranks, _settings, _weights

T = TypeVar("T")

_logger = logging.getLogger(__package__)


def ask_ranks(executor: Executor, step: Callable[..., T], *args: object) -> list[T]:
    """Each rank gets the call after the steps that were scheduled before, and so after their stores."""
    return executor.collective_rpc(step, args=args)


class Tracker:
    """Only the scheduler's thread uses it. It keeps no reference to the engine, so that a program can discard that."""

    def __init__(self, executor: Executor, layouts: Iterable[CacheLayout] | None = None) -> None:
        """Identifies the model, and tells the ranks. The layouts of their caches are given only with MP servers."""
        config = executor.vllm_config
        switches = set().union(*ask_ranks(executor, _ranks.switches))
        is_shared = layouts is not None or any(ask_ranks(executor, _ranks.shared_stores))
        is_deferred = not is_shared and any(ask_ranks(executor, _ranks.keeps_disk))  # The start does not wait for a disk's identity.
        files = [[]] if is_deferred else ask_ranks(executor, _ranks.identify_files, is_shared)
        self._layers = "" if layouts is None else _settings.digest_layers(layouts)
        self._is_complete = True  # The checksum covers all weights.
        self._first_checksum = self._checksum = self._compute_checksum(executor)
        foreign = sorted(set().union(*ask_ranks(executor, _plugins.foreign))) if is_shared or is_deferred else []
        evidence = _origins.Evidence(self._checksum, self._is_complete, foreign)
        origin = _origins.find(files, evidence)
        if is_shared:
            _warn_of_limits(origin, foreign)
        self._disks_origin = evidence if is_deferred else origin
        self._first_origin = origin or uuid.uuid4().hex
        self._identity = _weights.Identity(_settings.digest_basic(config, switches), self._checksum,
                                           _weights.describe_division(config.parallel_config), _settings.digest_further(config, switches),
                                           origin=self._first_origin)
        self._generation = ""
        self._has_old_chunks = False  # An attempt to empty the ranks' caches has failed.
        self.adapters = _adapters.Adapters(config.lora_config)
        self.has_blocks = False  # vLLM has computed something since its cache was last empty.
        self.is_verified = True  # Nothing suggests that the weights have changed since the last checksum.
        self.was_called = False  # Since then, the ranks have run a caller's method.
        self.is_embedded = False  # The program can reach the weights without such a call.
        self.start(executor)

    def start(self, executor: Executor) -> None:
        _ranks.start(None, self._identity, self._layers)
        ask_ranks(executor, _ranks.start, self._identity, self._layers)

    def keep_disks(self, executor: Executor) -> None:
        """Call it once, when the ranks have their in-process connectors."""
        if any(disks := ask_ranks(executor, _ranks.keeps_disk)):
            ask_ranks(executor, _ranks.keep_disk, uuid.uuid4().hex, len(disks), self._identity, self._disks_origin)

    def verify(self, core: EngineCore, distrust: bool = False) -> bool | None:
        """Follows a change of the weights, and reports whether the old chunks are gone. It returns None if nothing has changed.

        A checksum that omits some weights can miss a change. It is distrusted if a caller may have made one.
        """
        executor = core.model_executor
        if executor.is_sleeping:  # The GPU's memory is not mapped.
            return None
        checksum = self._compute_checksum(executor)
        is_unknown = not self._is_complete and (self.was_called or (distrust and self.is_embedded))
        self.was_called = False
        if checksum == self._checksum and not is_unknown:
            return None
        self._checksum = checksum
        if not self._is_complete:
            checksum = uuid.uuid4().hex
        origin = self._first_origin if checksum == self._first_checksum else checksum
        self._identity = dataclasses.replace(self._identity, checksum=checksum, origin=origin)
        self._begin_generation(core)
        return self.empty(core)

    def empty(self, core: EngineCore) -> bool:
        """Empties the ranks' own caches, and gives the engine the shared keys of its current weights."""
        _repeat_lookups(core)
        identity = dataclasses.replace(self._identity, adapters=self.adapters.digests())
        obstacles = sorted({obstacle for obstacle in ask_ranks(core.model_executor, _ranks.change, identity, self._layers) if obstacle})
        _ranks.set_names(identity, self._layers)
        _names.rename_scheduler(core.scheduler.connector)
        self._has_old_chunks = bool(obstacles)
        if obstacles:
            _logger.error("kvctrl-lmcache cannot empty the cache, because %s. Requests bypass it until a reset succeeds", " and ".join(obstacles))
            for waiting in core.scheduler.requests.values():
                _generations.mark_stale(waiting)
        return not obstacles

    def reset(self, core: EngineCore, must_empty: bool, distrust: bool) -> bool:
        """Reports whether the ranks have no chunks left that the reset should remove."""
        if (has_emptied := self.verify(core, distrust)) is not None:
            return has_emptied
        return self.empty(core) if must_empty or self._has_old_chunks else True

    def forget_blocks(self) -> None:
        """vLLM's own cache is empty."""
        self.has_blocks, self._generation = False, ""

    def admit(self, core: EngineCore, request: Request) -> None:
        """Records the weights with which a new request will be computed."""
        generation = self._generation
        if request.lora_request is not None and (loaded := self.adapters.of_request(request.lora_request, self.listener(core))):
            request.kvctrl_adapter = loaded.digest
            generation += loaded.generation
        if self._has_old_chunks:
            _generations.mark_stale(request)
        _generations.assign(request, generation)

    def listener(self, core: EngineCore) -> _adapters.Listener:
        return _adapters.Listener(partial(_loaded_adapters, core), partial(_read_adapters, core),
                                  partial(ask_ranks, core.model_executor, _adapters.set_directory),
                                  partial(self._add_adapter, core), partial(_retire_adapter, core))

    def _add_adapter(self, core: EngineCore, name: str, files: str) -> None:
        """Removes the chunks from other files of the adapter. MP servers need none of this, because their keys cover the files."""
        if not _ranks.connectors or all(ask_ranks(core.model_executor, _ranks.add_adapter, name, files)):
            return
        _repeat_lookups(core)
        if any(ask_ranks(core.model_executor, _ranks.replace_adapter, name, files)):
            self.empty(core)

    def _begin_generation(self, core: EngineCore) -> None:
        if not self.has_blocks:
            return
        self._generation = uuid.uuid4().hex
        for request in core.scheduler.requests.values():
            if _generations.has_blocks(request):
                _generations.mark_stale(request)
            else:
                _generations.assign(request, self._generation)

    def _compute_checksum(self, executor: Executor) -> str:
        """Combines the checksums of all ranks, because each rank's chunks also depend on the weights of the others.

        Other data-parallel ranks are out of reach. They matter only if the model has experts, or else vLLM reports a size of 1.
        """
        checksums, are_complete = zip(*ask_ranks(executor, _ranks.checksum))
        self._is_complete = all(are_complete) and executor.vllm_config.parallel_config.data_parallel_size == 1
        return _weights.digest(checksums)


def _warn_of_limits(origin: str, foreign: list[str]) -> None:
    if not origin:
        _logger.warning("kvctrl-lmcache can identify these weights neither by their files nor by a checksum, so no other engine "
                        "shares their chunks. Load them from a directory, or from the Hub")
    if foreign:
        _logger.warning("kvctrl-lmcache: %s may change the weights, so this engine shares a store or an MP server only with engines that "
                        "have the same plugins, and equal weights in memory", " and ".join(foreign))


def _repeat_lookups(core: EngineCore) -> None:
    """The ranks are about to withdraw the chunks that they have promised to waiting requests."""
    for connector in _ranks.connectors:
        if connector.lookup_client is not None:
            for request in core.scheduler.requests:
                connector.lookup_client.clear_lookup_status(request)


def _loaded_adapters(core: EngineCore) -> set[int]:
    return _common_adapters(core, ask_ranks(core.model_executor, _ranks.loaded_adapters))


def _read_adapters(core: EngineCore, adapters: list[Adapter]) -> set[int]:
    return _common_adapters(core, ask_ranks(core.model_executor, _ranks.read_adapters, adapters))


def _common_adapters(core: EngineCore, by_rank: list[set[int]]) -> set[int]:
    """The ranks can evict different adapters. All then drop those, because one that read new files alone would mix two versions."""
    common = set.intersection(*by_rank)
    if any(ids != common for ids in by_rank):
        ask_ranks(core.model_executor, _ranks.keep_adapters, common)
    return common


def _retire_adapter(core: EngineCore, name: str) -> None:
    for request in core.scheduler.requests.values():
        if request.lora_request is not None and _adapters.name_of(request.lora_request) == name:
            _generations.mark_stale(request)
