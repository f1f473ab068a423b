"""Tests an engine's copies when it starts, on its own GPU and with its own build of LMCache.

It fills the last blocks of vLLM's cache with random bytes, stores some of them as chunks, and loads those into the others.
"""

import copy
import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass
from types import SimpleNamespace

import torch

from .. import _upstream
from .._lmcache import Engine, GPUConnector
from . import _layers

SWITCH = "KVCTRL_SELF_TEST"
ADVICE = ('Check that python -c "import torch, lmcache.cuda_ops" succeeds, and otherwise install versions of vLLM and LMCache that '
          f"work together. {_layers.ALTERNATIVE}. {SWITCH}=0 skips this test")

_logger = logging.getLogger(__package__)


@dataclass
class _Chunk:
    """The parts of a MemoryObj that a connector uses. A rank may have no memory pool to allocate one from."""

    tensor: torch.Tensor
    metadata: SimpleNamespace

    @property
    def raw_tensor(self) -> torch.Tensor:
        return self.tensor

    def get_tensor(self, _group: int) -> torch.Tensor:
        return self.tensor


def check(engine: Engine, caches: Sequence[torch.Tensor]) -> None:
    """Raises an error unless every byte comes back. The layers must have passed _layers.check."""
    if os.environ.get(SWITCH) == "0":
        _logger.warning("kvctrl-lmcache does not test LMCache's copies, because %s is 0", SWITCH)
        return
    if engine.use_layerwise or len({cache.shape for cache in caches}) > 1:
        return  # Only versions of vLLM from before the packed layouts get here, and the test cannot drive their connectors.
    try:
        with torch.inference_mode():
            fault = _find_fault(engine, caches)
    except Exception as error:
        _logger.exception("kvctrl-lmcache: the test of LMCache's copies has raised an error")
        fault = f"{type(error).__name__}: {error}"
    if fault:
        _layers.refuse(f"a test of its copies has failed ({fault}), so cache hits would give wrong answers. {ADVICE}")


def _find_fault(engine: Engine, caches: Sequence[torch.Tensor]) -> str | None:
    _, planes, chunk_size, heads, head_size = engine.metadata.kv_shape
    layers = [_bytes_by_block(cache) for cache in caches]
    total = len(layers[0])
    block_size = layers[0][0].numel() // (planes * heads * head_size * engine.metadata.kv_dtype.itemsize)
    count = min(chunk_size // block_size + 1, total // 2)  # LMCache takes another path for the partial chunk at the end.
    first = max(0, total - 2 * count - 1)  # If there is room, the last block is a guard.
    sources, targets = list(range(count)), list(reversed(range(count, 2 * count)))  # counted from the first

    def slots(blocks: list[int]) -> torch.Tensor:
        starts = (first + torch.tensor(blocks)) * block_size
        return (starts[:, None] + torch.arange(block_size)).flatten().to(caches[0].device)

    windows = [layer[first:] for layer in layers]
    originals = _read(windows)
    try:
        _write_random(windows)
        # Reading waits for the writes, which LMCache's streams would not. It follows all of them, because layers can share memory.
        expected = _read(windows)
        _round_trip(engine, caches, slots(sources), slots(targets))
        found = _read(windows)
    finally:
        for window, original in zip(windows, originals):
            window.copy_(original)
    wrong = 0
    for want, got in zip(expected, found):
        want[targets] = want[sources]
        wrong += int(torch.count_nonzero(want != got))
    return f"{wrong} bytes are wrong after a copy of {count * layers[0][0].numel() * len(layers)}" if wrong else None


def _round_trip(engine: Engine, caches: Sequence[torch.Tensor], sources: torch.Tensor, targets: torch.Tensor) -> None:
    layers, planes, chunk_size, heads, head_size = engine.metadata.kv_shape
    starts = list(range(0, len(sources), chunk_size))
    ends = [*starts[1:], len(sources)]
    memory_format = _upstream.get("MemoryFormat.KV_MLA_FMT" if engine.metadata.use_mla else "MemoryFormat.KV_2LTD")
    chunks = []
    for start, end in zip(starts, ends):
        tensor = torch.zeros(planes, layers, end - start, heads * head_size, dtype=engine.metadata.kv_dtype, device="cpu",
                             pin_memory=caches[0].device.type != "cpu")
        chunks.append(_Chunk(tensor, SimpleNamespace(fmt=memory_format)))
    connector = _clone(engine.gpu_connector)
    connector.batched_from_gpu(chunks, starts, ends, kvcaches=list(caches), slot_mapping=sources)
    connector.batched_to_gpu(chunks, starts, ends, kvcaches=list(caches), slot_mapping=targets)


def _clone(connector: GPUConnector) -> GPUConnector:
    """Returns a connector with the same streams and buffer, whose first use leaves no trace in the engine.

    That use allocates a table of addresses on the GPU. During the start, it could come from memory that vLLM's sleep discards.
    """
    clone = copy.copy(connector)
    for name in vars(clone).keys() & {"kv_cache_pointers_on_gpu", "metadata"}:
        setattr(clone, name, copy.copy(getattr(clone, name)))
    return clone


def _bytes_by_block(cache: torch.Tensor) -> torch.Tensor:
    """Views a layer as bytes, because NaN does not equal itself."""
    has_planes_first = cache.dim() == 5 and len(cache) == 2  # before the packed layouts
    return (cache.transpose(0, 1) if has_planes_first else cache).view(torch.uint8)


def _read(windows: list[torch.Tensor]) -> list[torch.Tensor]:
    return [window.to("cpu", copy=True) for window in windows]


def _write_random(windows: list[torch.Tensor]) -> None:
    generator = torch.Generator("cpu").manual_seed(0)  # The global generator belongs to vLLM.
    for window in windows:
        window.copy_(torch.randint(256, window.shape, generator=generator, dtype=torch.uint8, device="cpu"))
