"""Runs the stores and loads of LMCache's connectors in order with the model's work.

LMCache copies on streams of its own, and nothing makes them wait for the model's. Here, every batch starts after the work that the model
has queued, and has ended when it returns. For the default connector, the addresses and slots are prepared once per batch.
"""

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from .. import _upstream
from .._lmcache import Entry, GPUConnector
from . import _copies

STORE, LOAD = _upstream.get("TransferDirection.D2H"), _upstream.get("TransferDirection.H2D")

MemoryFormat = _upstream.get("MemoryFormat")
device_ops = _upstream.get("device_ops")


def batched_from_gpu(original: Callable[..., None], connector: GPUConnector, chunks: Sequence[Entry], starts: Sequence[int],
                     ends: Sequence[int], **request: Any) -> None:
    if not _is_packed(connector, request["kvcaches"]):
        return in_order(original, connector, chunks, starts, ends, **request)
    tensors, buffer = [chunk.tensor for chunk in chunks], connector.gpu_buffer
    copy = _prepare(STORE, connector, tensors[0], request["slot_mapping"])
    with _after_model(connector.store_stream, connector.device):
        for tensor, start, end in zip(tensors, starts, ends):
            if buffer is None or buffer.shape != tensor.shape:  # As in LMCache, only whole chunks pass through its buffer.
                copy(tensor, start, end, 0)
            else:
                copy(buffer, start, end, 0)
                tensor.copy_(buffer, non_blocking=True)
    if connector.use_mla:
        for chunk in chunks:
            chunk.metadata.fmt = MemoryFormat.KV_MLA_FMT


def batched_to_gpu(original: Callable[..., None], connector: GPUConnector, chunks: Sequence[Entry], starts: Sequence[int],
                   ends: Sequence[int], **request: Any) -> None:
    """Skips vLLM's cached tokens, whose blocks other requests may be reading."""
    if not _is_packed(connector, request["kvcaches"]):
        return in_order(original, connector, chunks, starts, ends, **request)
    expected = MemoryFormat.KV_MLA_FMT if connector.use_mla else MemoryFormat.KV_2LTD
    if any(chunk.metadata.fmt != expected for chunk in chunks):
        raise ValueError(f"cannot load a chunk that is not in the format {expected}")
    tensors, cached_tokens = [chunk.tensor for chunk in chunks], request.get("vllm_cached_tokens", 0)
    copy = _prepare(LOAD, connector, tensors[0], request["slot_mapping"])
    with _after_model(connector.load_stream, connector.device):
        for tensor, start, end in zip(tensors, starts, ends):
            if cached_tokens < end:
                copy(tensor, start, end, max(0, cached_tokens - start))


def in_order(original: Callable[..., None], connector: GPUConnector, *batch: object, **request: Any) -> None:
    """Runs a batch with LMCache's own code, which chooses its stream itself."""
    device = request["kvcaches"][0].device
    with _after_model(connector.store_stream, device), _after_model(connector.load_stream, device):
        original(connector, *batch, **request)


@contextmanager
def _after_model(stream: Any, device: torch.device) -> Iterator[None]:
    """Runs the block's work on a stream, after all that is queued on the current one, and waits for its end.

    LMCache does not wait for a chunk in GPU memory, so NIXL could send it while it is being written (LMCache issue 5048).
    """
    gpu = torch.get_device_module(device)
    stream.wait_stream(gpu.current_stream(device))
    with gpu.stream(stream):
        yield
    stream.synchronize()


def _is_packed(connector: GPUConnector, caches: list[torch.Tensor]) -> bool:
    if not connector.kv_cache_pointers_on_gpu:  # LMCache would examine every layer again for each chunk.
        connector.initialize_kvcaches_ptr(kvcaches=caches)
        connector._initialize_pointers(connector.kvcaches)
    return connector.engine_kv_format in _copies.FORMATS


def _prepare(direction: object, connector: GPUConnector, chunk: torch.Tensor, slots: torch.Tensor) -> Callable[[torch.Tensor, int, int, int], None]:
    """Returns a function that copies a range of a request's tokens, except for a number of them at its beginning."""
    device = connector.device
    cache = _copies.PagedCache(connector.kv_cache_pointers_on_gpu[device.index], device, connector.page_buffer_size,
                               connector.engine_kv_format, connector.block_size, connector.head_size, connector.block_stride_elems)
    planes = _copies.Planes(inspect.unwrap(device_ops.multi_layer_kv_transfer), cache, chunk, direction)
    slots_by_plane = planes.slots(slots.to(device)).unbind()

    def copy(tensor: torch.Tensor, start: int, end: int, skipped_tokens: int) -> None:
        for plane, plane_slots in zip(tensor.split(1), slots_by_plane):
            planes.copy(plane, plane_slots[start:end], skipped_tokens)

    return copy
