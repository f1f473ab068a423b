"""Identifies the weights that an engine computes its chunks with.

A key identifies its model only by path and settings, but weights can be replaced under that path, or in the engine's memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import json
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NoReturn
from weakref import WeakKeyDictionary

from .._lmcache import CPUBackend, MediaConfig, Model, ParallelConfig, VllmConfig

SOURCE = "the source"  # the role of the other engine in a move, as refusals name it


@dataclass(frozen=True)
class Identity:
    """It is the same on all ranks. Its fields are empty until vLLM has started, and in other programs."""

    settings: str = ""
    checksum: str = ""  # It also depends on how the GPU's kernels arrange the weights, and on how the ranks divide them.
    division: str = field(default="", compare=False)  # It only explains a difference.

    def differs_from(self, other: Identity) -> bool:
        return self != other

    def explain_difference(self, other: Identity, role: str) -> str:
        if self.settings != other.settings:
            return (f"it runs the same model path with other settings than {role}; give both engines the same config.json, "
                    "--hf-overrides, quantization, data types and options for media")
        if self.division != other.division:
            return ("the engines divide the weights differently, so they cannot compare them: "
                    f"it has {self.division}, and {role} {other.division}")
        return f"it runs the same model path with other weights than {role}, or its GPU arranges them differently"


class Incompatible(RuntimeError):
    """Two healthy engines cannot use each other's chunks. Its text is that of a move's destination."""

    def __init__(self, reason: str) -> None:
        # kvctrl matches "cannot use the chunks", so do not reword it.
        super().__init__(f"it cannot use the chunks, because {reason}")
        self.reason = reason


def refuse(reason: str) -> NoReturn:
    raise Incompatible(reason)


class Weights:
    """The identity of the chunks in one rank's cache."""

    def __init__(self) -> None:
        self.identity = Identity()
        self.is_original = True  # False after a possible change, which the identity can miss
        self._is_changing = False
        self._lock = threading.Lock()

    def check(self, other: Identity, role: str = SOURCE) -> None:
        """Raises an error unless the rank can share chunks with the other engine."""
        if self._is_changing:
            raise RuntimeError("its cache is being reset")
        if other.checksum and not self.identity.checksum:
            raise RuntimeError("it has not finished starting, or is not vLLM")
        if self.identity.differs_from(other):
            refuse(self.identity.explain_difference(other, role))

    @contextlib.contextmanager
    def accepting(self, other: Identity, role: str = SOURCE) -> Iterator[None]:
        """Checks the other engine, and keeps a change from beginning until the block ends."""
        with self._lock:
            self.check(other, role)
            yield

    @contextlib.contextmanager
    def changing_to(self, identity: Identity) -> Iterator[None]:
        """Refuses all chunks while the block removes the old ones."""
        with self._lock:
            self._is_changing = True
        try:
            yield
        finally:
            self.identity, self._is_changing = identity, False


_by_backend: WeakKeyDictionary[CPUBackend, Weights] = WeakKeyDictionary()


def of(cpu: CPUBackend) -> Weights:
    return _by_backend.setdefault(cpu, Weights())


def digest_settings(config: VllmConfig, has_long_rope: bool) -> str:
    """Covers what the checksum cannot show, such as the base of RoPE. Call it at the start, because the files may be replaced later."""
    model = config.model_config
    dtype = str(model.dtype).removeprefix("torch.")
    cache_dtype = {"auto": dtype, "fp8": "fp8_e4m3"}.get(config.cache_config.cache_dtype, config.cache_config.cache_dtype)
    quantization = model.quantization, repr(model.quantization_config)  # The second selects what is quantized at the start.
    return digest([dtype, cache_dtype, quantization, model.hf_overrides or {}, read_model_config(config), has_long_rope,
                   _media_settings(model.multimodal_config)])


def _media_settings(media: MediaConfig | None) -> object:
    """An image's ID covers the options of its request, but not those of the engine, such as max_pixels."""
    if media is None:
        return None
    pruning = (media.video_pruning_rate, media.video_pruning_method) if media.video_pruning_rate else None
    settings = media.mm_processor_kwargs or None, media.media_io_kwargs or None, pruning
    return settings if any(settings) else None


def read_model_config(config: VllmConfig) -> object:
    """Returns the file's contents, because the loaded configuration also depends on the release of Transformers."""
    read = importlib.import_module("vllm.transformers_utils.repo_utils").get_hf_file_to_dict
    model = config.model_config
    location = model.hf_config_path or model.model, model.revision
    return read("config.json", *location) or read("params.json", *location)  # The second is Mistral's format.


def has_long_rope(model: Model) -> bool:
    """With Phi-3's long RoPE, --max-model-len decides which of two tables encodes every position."""
    return any(getattr(module, "use_long_rope", False) for module in model.modules())


def describe_division(parallel: ParallelConfig) -> str:
    """Says which share of the weights each rank has. With a dense model, vLLM resets data_parallel_size to 1."""
    parts = [f"tensor parallelism {parallel.tensor_parallel_size}"]
    if parallel.pipeline_parallel_size > 1:
        parts.append(f"{parallel.pipeline_parallel_size} pipeline stages")
    if parallel.enable_expert_parallel:
        parts.append("expert parallelism")
    if parallel.data_parallel_size > 1:
        parts.append(f"the experts of data-parallel rank {parallel.data_parallel_rank} of {parallel.data_parallel_size}")
    return " and ".join(parts)


def digest(values: Sequence[object]) -> str:
    text = json.dumps(values, sort_keys=True, default=lambda value: getattr(value, "__qualname__", type(value).__name__))
    return hashlib.sha256(text.encode()).hexdigest()[:16]
