"""A stand-in for vLLM's engine with two ranks, which calls the plugin in the order of EngineCore."""

import enum
from collections.abc import Callable
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from kvctrl_lmcache._cache import _emptying
from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._sharing import _adapter_reads, _checkpoint, _checksum, _generations, _keys, _plugins, _ranks, _reset, _settings, _weights

MAX_ADAPTERS = 2
Status = enum.Enum("Status", "WAITING RUNNING")


@dataclass(eq=False)
class Key:
    chunk_hash: str
    request_configs: dict[str, object] | None = None


class Rank:
    """It stands in for vLLM's worker, its model and its LMCache engine."""

    def __init__(self, files: list[str], stores: tuple[str, ...]) -> None:
        self.weights, self.files, self.has_chunks = "old", files, True
        self.vllm_config, self.parallel_config = self, SimpleNamespace()
        self.storage_manager = SimpleNamespace(storage_backends=dict.fromkeys(("LocalCPUBackend", *stores)))
        self.cache = _weights.Weights()
        self.adapter_ids: list[int] = []  # the least recently used first
        self.on_read: Callable[[Adapter], object] = lambda _: None
        self.chunks: list[Key] = []  # of adapters
        self.obstacle: str | None = None
        self.checksums = self.hashings = 0

    def get_model(self) -> "Rank":
        return self

    def list_loras(self) -> set[int]:
        return set(self.adapter_ids)

    def remove_lora(self, number: int) -> None:
        self.adapter_ids.remove(number)

    def add_lora(self, adapter: "Adapter") -> None:
        if adapter.load_inplace or adapter.lora_int_id not in self.adapter_ids:
            self.on_read(adapter)
        others = [number for number in self.adapter_ids if number != adapter.lora_int_id]
        self.adapter_ids = [*others, adapter.lora_int_id][-MAX_ADAPTERS:]

    def identify(self, is_needed: bool) -> list[str]:
        self.hashings += is_needed
        return self.files if is_needed else []

    def empty(self, identity: _weights.Identity, is_old: Callable[[Key], bool] = lambda _: True) -> str | None:
        with self.cache.changing_to(identity):
            if not self.obstacle:
                self.has_chunks &= not is_old(Key("of the base model"))
                self.chunks = [key for key in self.chunks if not is_old(key)]
        return self.obstacle


class Executor:
    def __init__(self, ranks: list[Rank], is_checksum_complete: bool, parallel: dict[str, object]) -> None:
        defaults = {"data_parallel_size": 1, "worker_cls": "vllm.v1.worker.gpu_worker.Worker", "worker_extension_cls": ""}
        self.vllm_config = SimpleNamespace(lora_config=SimpleNamespace(), parallel_config=SimpleNamespace(**(defaults | parallel)))
        self.ranks = ranks
        for rank in ranks:
            rank.parallel_config = self.vllm_config.parallel_config
        self.is_checksum_complete = is_checksum_complete
        self.sleeping_tags: set[str] = set()

    @property
    def is_sleeping(self) -> bool:
        return bool(self.sleeping_tags)

    def collective_rpc(self, method: Callable[..., object], args: tuple[object, ...]) -> list[object]:
        results = []
        for rank in self.ranks:
            with (mock.patch.object(_ranks, "_storing_engine", return_value=rank),
                  mock.patch.object(_checksum, "of_model", self._checksum),
                  mock.patch.object(_checkpoint, "identify", Rank.identify),
                  mock.patch.multiple(_emptying, empty=Rank.empty, weights=lambda rank: rank.cache)):
                results.append(method(rank, *args))
        return results

    def _checksum(self, rank: Rank) -> tuple[str, bool]:
        assert "weights" not in self.sleeping_tags, "the weights are not mapped"
        rank.checksums += 1
        return rank.weights, self.is_checksum_complete


class Request:
    """Its one block hash consists of its salt."""

    def __init__(self, adapter: object = None) -> None:
        self.lora_request, self.cache_salt = adapter, None
        self.num_computed_tokens, self.status = 0, Status.WAITING
        self._block_hasher: Callable[[Request], list[object]] = lambda request: [request.cache_salt]
        self.block_hashes: list[object] = []
        self.update_block_hashes()

    def update_block_hashes(self) -> None:
        self.block_hashes += self._block_hasher(self)

    def is_stale(self) -> bool:
        return _generations.is_stale(cast(Any, self))


class Adapter:
    def __init__(self, path: str, number: int = 1, in_place: bool = False) -> None:
        self.lora_name, self.lora_path, self.lora_int_id, self.load_inplace = "sql", path, number, in_place
        self.is_3d_lora_weight = False


class Core:
    """Only the first rank gets new weights. The process's keys are those of the last engine that has started or changed."""

    def __init__(self, files: str | None = "files", stores: tuple[str, ...] = ("RemoteBackend",), is_checksum_complete: bool = True,
                 has_mp_server: bool = False, plugins: dict[str, object] | None = None, weights: str = "old", **parallel: object) -> None:
        self.first, self.last = ranks = [Rank([files] if files else [], stores) for _ in range(2)]
        self.first.weights = weights
        self.has_room = True  # Otherwise, vLLM looks requests up, but they keep waiting.
        self.stores: list[Request] = []  # of the last step
        self.model_executor = Executor(ranks, is_checksum_complete, parallel)
        self.vllm_config = self.model_executor.vllm_config
        self.requests: dict[int, Request] = {}
        self.scheduler = SimpleNamespace(requests=self.requests, connector=None, has_unfinished_requests=lambda: bool(self.requests))
        self.connector = mock.Mock(lookup_client=None)
        _ranks.connectors.add(self.connector)
        executor = cast(Any, self.model_executor)
        with (mock.patch.multiple(_settings, switches_of=lambda _: set(), digest_basic=lambda *_: "basic", digest_further=lambda *_: "further",
                                  digest_layers=lambda _: "layers"),
              mock.patch.object(_plugins, "_upstream", SimpleNamespace(get=lambda _: lambda _: plugins or {})),
              mock.patch.object(_weights, "describe_division", str), mock.patch.object(_checkpoint, "uses_mp_server", lambda _: has_mp_server)):
            _reset.initialize_from_config(lambda *_: None, executor, [])
            if not has_mp_server:
                _reset.init_kv_output_aggregator(lambda *_: None, executor, None)

    @property
    def shared_keys(self) -> str:
        return _keys._shared

    def _pause(self) -> None:
        assert self.reset(True, True)

    def _wake_up(self, tags: set[str] | None = None) -> None:
        self.model_executor.sleeping_tags -= tags or {"weights", "kv_cache"}
        if not self.model_executor.is_sleeping:
            self.resume()

    def _step(self) -> None:
        for request in self.requests.values():
            if not request.num_computed_tokens:
                _adapter_reads.look_up(lambda *_: 0, None, request)
        scheduled = self.requests if self.has_room else {}
        plan = [SimpleNamespace(req_id=name, token_ids=[], save_spec=SimpleNamespace(can_save=True)) for name in scheduled]
        sent = [SimpleNamespace(lora_request=request.lora_request) for request in scheduled.values()]
        output = SimpleNamespace(num_scheduled_tokens=scheduled, scheduled_new_reqs=sent)
        _adapter_reads.plan_step(lambda *_: SimpleNamespace(requests=plan), None, output)
        self.stores = [scheduled[each.req_id] for each in plan if each.save_spec.can_save]
        for request in scheduled.values():
            request.num_computed_tokens, request.status = 1, Status.RUNNING
        for request in sent:
            if isinstance(request.lora_request, Adapter):
                self._add_lora(request.lora_request)

    def _add_lora(self, adapter: Adapter) -> bool:
        for rank in self.first, self.last:
            rank.add_lora(adapter)
        return True

    def _drop_adapters(self) -> None:
        for rank in self.first, self.last:
            rank.adapter_ids.clear()

    def _call(self, _method: object, weights: str | None = None) -> None:
        self.first.weights = weights or self.first.weights

    reset = wrap(lambda core, *_: not any(request.num_computed_tokens for request in core.requests.values()), _reset.reset_prefix_cache)
    pause = wrap(_pause, _reset.reset_caches)
    resume = wrap(lambda core: None, _reset.resume_scheduler)
    wake_up = wrap(_wake_up, _reset.wake_up)
    step = wrap(_step, _reset.step)
    add_lora = wrap(_add_lora, _reset.add_lora)
    drop_adapters = wrap(_drop_adapters, _reset.evict_adapters)
    add_request = wrap(lambda core, request: core.requests.setdefault(id(request), request), _reset.admit_request)
    call = wrap(_call, _reset.collective_rpc)

    def sleep(self) -> None:
        self.pause()
        self.model_executor.sleeping_tags = {"weights", "kv_cache"}

    def admit(self, adapter: Adapter | None = None) -> Request:
        self.add_request(request := Request(adapter))
        return request

    def serve(self, adapter: Adapter | None = None) -> Request:
        """Runs a request to its end."""
        request = self.admit(adapter)
        self.step()
        del self.requests[id(request)]
        return request
