"""Identifies the weights that an engine computes its chunks with.

A key names its model only by path, but weights can be replaced under that path, or in the engine's memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import json
import sys
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from .._lmcache import CPUBackend, Model, VllmConfig

if TYPE_CHECKING:
    from torch import Tensor

TENSOR_SAMPLES = 16  # in each dimension
CACHE_SCALES = "._k_scale", "._v_scale"  # An FP8 cache is read with these. They come from the checkpoint, but are not parameters.


@dataclass(frozen=True)
class Identity:
    """Two digests, which are the same on all ranks. They are empty until vLLM has started, and in other programs."""

    settings: str = ""
    samples: str = ""  # They also depend on how the GPU's kernels arrange the weights, and on how the ranks divide them.

    def differs_from(self, other: Identity) -> bool:
        return self != other


class Weights:
    """The identity of the chunks in one rank's cache."""

    def __init__(self) -> None:
        self.identity = Identity()
        self._is_changing = False
        self._lock = threading.Lock()

    def check(self, source: Identity) -> None:
        """Raises an error unless the rank can use chunks from that source."""
        if self._is_changing:
            raise RuntimeError("its cache is being reset")
        if source.samples and not self.identity.samples:
            raise RuntimeError("it has not finished starting")
        if self.identity.differs_from(source):
            raise RuntimeError("it runs the same model path with other weights or settings than the source")

    @contextlib.contextmanager
    def accepting(self, source: Identity) -> Iterator[None]:
        """Checks the source, and keeps a change from beginning until the block ends."""
        with self._lock:
            self.check(source)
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


def digest_settings(config: VllmConfig) -> str:
    """Covers what the samples cannot show, such as the base of RoPE. Call it at the start, because the files may be replaced later."""
    model = config.model_config
    dtype = str(model.dtype).removeprefix("torch.")
    cache_dtype = {"auto": dtype, "fp8": "fp8_e4m3"}.get(config.cache_config.cache_dtype, config.cache_config.cache_dtype)
    settings = dtype, cache_dtype, model.quantization, model.hf_overrides or {}, read_model_config(config)
    return combine([json.dumps(settings, sort_keys=True, default=lambda value: getattr(value, "__qualname__", type(value).__name__))])


def read_model_config(config: VllmConfig) -> object:
    """Returns the file's contents, because the loaded configuration also depends on the release of Transformers."""
    read = importlib.import_module("vllm.transformers_utils.repo_utils").get_hf_file_to_dict
    model = config.model_config
    location = model.hf_config_path or model.model, model.revision
    return read("config.json", *location) or read("params.json", *location)  # The second is Mistral's format.


def sample(model: Model) -> str:
    """Returns a digest of one rank's part of the model."""
    # With Phi-3's long RoPE, --max-model-len decides which of two tables encodes every position.
    has_long_rope = any(getattr(module, "use_long_rope", False) for module in model.modules())
    return _digest([*map(_sample_tensor, _tensors(model)), bytes([has_long_rope])])


def can_sample(model: Model) -> bool:
    return all(_sample_tensor(tensor) or not tensor.numel() for tensor in _tensors(model))


def combine(texts: Iterable[str]) -> str:
    return _digest(text.encode() for text in texts)


def _tensors(model: Model) -> list[Tensor]:
    offloaded = _offloaded_parameters()
    parameters = (offloaded.get(id(parameter), parameter) for parameter in model.parameters())
    return [*parameters, *(buffer for name, buffer in model.named_buffers() if name.endswith(CACHE_SCALES))]


def _offloaded_parameters() -> dict[int, Tensor]:
    """Returns their values by their IDs. With --offload-group-size, the parameters themselves are buffers that several layers share."""
    package = sys.modules.get("vllm.model_executor.offloader.base")
    layers = getattr(package.get_offloader(), "module_offloaders", ()) if package else ()
    return {id(offloader._param): offloader._cpu_storage for layer in layers for offloader in layer._param_offloaders.values()}


def _sample_tensor(tensor: Tensor) -> bytes:
    import torch

    if hasattr(tensor, "__tensor_flatten__"):  # A quantized tensor, such as TorchAO's, keeps its data in plain ones.
        return b"".join(_sample_tensor(getattr(tensor, name)) for name in tensor.__tensor_flatten__()[0])
    try:
        grid = tensor.detach()[tuple(slice(None, None, max(1, length // TENSOR_SAMPLES)) for length in tensor.shape)]
        return bytes(grid.cpu().flatten().contiguous().view(torch.uint8).numpy())
    except (RuntimeError, TypeError, AssertionError):  # Some quantized tensors cannot be sliced.
        return b""


def _digest(parts: Iterable[bytes]) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()[:16]
