"""Identifies the weights that a rank's chunks were computed with, so that a move cannot deliver another model's.

A key names its model only by path, but weights can be replaced under that path, or in the engine's memory.
"""

from __future__ import annotations

import contextlib
import hashlib
import heapq
import json
import threading
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO
from weakref import WeakKeyDictionary

from . import _keys
from ._lmcache import CPUBackend, Key, VllmConfig

if TYPE_CHECKING:
    from torch import Tensor

WEIGHT_FILES = "*.safetensors", "*.bin", "*.pt", "*.gguf"
FILE_SAMPLES, SAMPLE_BYTES = 1024, 512  # in the whole checkpoint, because a network file system can be slow to seek
TENSOR_SAMPLES = 16  # in each dimension


@dataclass(frozen=True)
class Identity:
    """Three digests. An empty one is unknown."""

    settings: str = ""
    checkpoint: str = ""  # It is dropped when the weights change in memory.
    memory: str = ""  # It also depends on the GPU's kernels and on a rank's experts, so it is the second choice.

    def encode(self) -> str:
        return f"{self.settings}:{self.checkpoint}:{self.memory}"

    @classmethod
    def decode(cls, text: str) -> Identity:
        return cls(*text.split(":")[:3])

    def differs_from(self, other: Identity) -> bool:
        if not self.settings or not other.settings:
            return False  # One of the engines has an older plugin or none, or does not run vLLM.
        if self.settings != other.settings:
            return True
        if self.checkpoint and other.checkpoint:
            return self.checkpoint != other.checkpoint
        return self.memory != other.memory


class Weights:
    """The identity of one rank's weights."""

    def __init__(self) -> None:
        self.identity = Identity()
        self._is_changing = False
        self._lock = threading.Lock()

    def check(self, source: Identity) -> None:
        """Raises an error unless the rank can use chunks from that source."""
        if self._is_changing:
            raise RuntimeError("its cache is being reset")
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


def check_move(cpu: CPUBackend, key: Key, source: Identity) -> None:
    """Raises an error unless the engine with this cache can use a chunk."""
    own = cpu.metadata
    if (key.model_name, key.dtype) != (_keys.model_name(own), own.kv_dtype):
        raise RuntimeError(f"it runs {_keys.model_name(own)} with {own.kv_dtype}, and the source {key.model_name} with {key.dtype}")
    of(cpu).check(source)


def identify(config: VllmConfig) -> Identity:
    """Call it at the start, because the files may be replaced while the engine runs."""
    model, directory = config.model_config, Path(config.model_config.model)
    dtype = str(model.dtype).removeprefix("torch.")
    cache_dtype = {"auto": dtype, "fp8": "fp8_e4m3"}.get(config.cache_config.cache_dtype, config.cache_config.cache_dtype)
    overrides = json.dumps(model.hf_overrides or {}, sort_keys=True, default=lambda value: getattr(value, "__qualname__", type(value).__name__))
    settings = [repr((dtype, cache_dtype, model.quantization, overrides)).encode()]
    try:
        settings += [path.read_bytes() for path in directory.glob("config.json")]
        checkpoint = _sample_files(sorted(path for pattern in WEIGHT_FILES for path in directory.glob(pattern)))
    except (OSError, ValueError):
        checkpoint = ""
    commit = getattr(model.hf_config, "_commit_hash", None)  # of a model from the Hub
    return Identity(_digest(settings), checkpoint or commit or "")


def sample_tensors(tensors: Iterable[Tensor]) -> str:
    return _digest(map(_sample_tensor, tensors))


def can_sample(tensors: Iterable[Tensor]) -> bool:
    return all(_sample_tensor(tensor) or not tensor.numel() for tensor in tensors)


def _sample_tensor(tensor: Tensor) -> bytes:
    import torch

    try:
        grid = tensor.detach()[tuple(slice(None, None, max(1, length // TENSOR_SAMPLES)) for length in tensor.shape)]
        return bytes(grid.cpu().flatten().contiguous().view(torch.uint8).numpy())
    except (RuntimeError, TypeError, AssertionError):  # Some quantized tensors cannot be sliced.
        return b""


def _sample_files(paths: list[Path]) -> str:
    samples, count = [], max(1, FILE_SAMPLES // max(1, len(paths)))
    for path in paths:
        size = path.stat().st_size
        with path.open("rb") as file:
            positions = _tensor_positions(file, size) if path.suffix == ".safetensors" else [size * i // count for i in range(count)]
            for position in sorted(heapq.nsmallest(count, positions, key=lambda position: _digest([b"%d" % position]))):
                file.seek(position)
                samples.append(file.read(SAMPLE_BYTES))
    return _digest(samples) if samples else ""


def _tensor_positions(file: BinaryIO, size: int) -> list[int]:
    """Returns the middle of each tensor, so that the samples cover a fine-tune that has changed only a few small ones."""
    length = min(size, int.from_bytes(file.read(8), "little"))
    header = json.loads(file.read(length))
    return [8 + length + sum(entry["data_offsets"]) // 2 for name, entry in header.items() if name != "__metadata__"]


def _digest(parts: Iterable[bytes]) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()[:16]
