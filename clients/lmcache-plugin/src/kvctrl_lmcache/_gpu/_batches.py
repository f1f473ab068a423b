"""Queues the stores and loads of LMCache's default connector on the GPU, in order with the model's work.

LMCache copies on streams of its own, and nothing makes them wait for the model's. Here, every batch starts after the work that the model
has queued, and the model's next work starts after a load. Each plane of the chunks has a stream and a buffer on the GPU, so one plane
crosses the bus by DMA while the kernel arranges the other.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from .. import _upstream
from .._cache import _cpu
from .._lmcache import Entry, GPUConnector
from . import _copies, _in_flight

STORE, LOAD = _upstream.get("TransferDirection.D2H"), _upstream.get("TransferDirection.H2D")

MemoryFormat = _upstream.get("MemoryFormat")
device_ops = _upstream.get("device_ops")


@dataclass(frozen=True)
class _Lane:
    """Copies one plane in one direction."""

    stream: Any
    buffer: torch.Tensor | None  # With enable_pd, LMCache has none, and the kernel accesses the chunks themselves.


_unfinished: ContextVar[list[_in_flight.Copy] | None] = ContextVar("unfinished", default=None)


def add_lanes(connector: GPUConnector, device: torch.device) -> bool:
    """Takes over the copies of LMCache's default connector, and reports whether it has.

    Loads get a buffer of their own, so that a hit does not queue behind the stores of earlier steps.
    """
    if not isinstance(connector, _upstream.get("VLLMPagedMemGPUConnectorV2")):
        return False
    gpu = torch.get_device_module(device)

    def lanes(stream: object, buffer: torch.Tensor | None) -> list[_Lane]:
        streams = [stream] if connector.use_mla else [stream, gpu.Stream(device)]  # LMCache broadcasts MLA's chunks on its own stream.
        return [_Lane(stream, None if buffer is None else buffer[plane:plane + 1]) for plane, stream in enumerate(streams)]

    buffer = connector.gpu_buffer
    connector.kvctrl_lanes = {STORE: lanes(connector.store_stream, buffer),
                              LOAD: lanes(connector.load_stream, None if buffer is None else torch.empty_like(buffer))}
    return True


@contextmanager
def in_background() -> Iterator[None]:
    """Lets the copies of this block return before they have ended. Whoever puts a store's chunks must call take_store first."""
    token = _unfinished.set([])
    try:
        yield
    finally:
        _unfinished.reset(token)


def take_store() -> _in_flight.Copy | None:
    """Returns the store that has just been queued, unless it has been waited for."""
    stores = _unfinished.get()
    return stores.pop() if stores else None


def batched_from_gpu(original: Callable[..., None], connector: GPUConnector, chunks: Sequence[Entry], starts: Sequence[int],
                     ends: Sequence[int], **request: Any) -> None:
    if not _is_packed(connector, request["kvcaches"]):
        return in_order(original, connector, chunks, starts, ends, **request)
    copy = _queue(STORE, connector, chunks, starts, ends, request["slot_mapping"])
    if connector.use_mla:
        for chunk in chunks:
            chunk.metadata.fmt = MemoryFormat.KV_MLA_FMT
    if (stores := _unfinished.get()) is not None:
        stores.append(copy)
    else:
        copy.ended.synchronize()


def batched_to_gpu(original: Callable[..., None], connector: GPUConnector, chunks: Sequence[Entry], starts: Sequence[int],
                   ends: Sequence[int], **request: Any) -> None:
    if not _is_packed(connector, request["kvcaches"]):
        return in_order(original, connector, chunks, starts, ends, **request)
    expected = MemoryFormat.KV_MLA_FMT if connector.use_mla else MemoryFormat.KV_2LTD
    if any(chunk.metadata.fmt != expected for chunk in chunks):
        raise ValueError(f"cannot load a chunk that is not in the format {expected}")
    copy = _queue(LOAD, connector, chunks, starts, ends, request["slot_mapping"], request.get("vllm_cached_tokens", 0))
    if _unfinished.get() is not None:
        for chunk in chunks:
            chunk.ref_count_up()
        _in_flight.finish_later(copy, partial(_cpu.release, chunks))
    else:
        copy.ended.synchronize()


def in_order(original: Callable[..., None], connector: GPUConnector, *batch: object, **request: Any) -> None:
    """Runs a batch with LMCache's own code, after the model's work and to its end."""
    device = request["kvcaches"][0].device
    request["slot_mapping"] = request["slot_mapping"].to(device)
    streams = connector.store_stream, connector.load_stream
    for stream in streams:
        stream.wait_stream(torch.get_device_module(device).current_stream(device))
    original(connector, *batch, **request)
    for stream in streams:
        stream.synchronize()  # LMCache does not wait for a chunk in GPU memory, which NIXL then sends (LMCache issue 5048).


def _is_packed(connector: GPUConnector, caches: list[torch.Tensor]) -> bool:
    if not hasattr(connector, "kvctrl_lanes"):
        return False
    if not connector.kv_cache_pointers_on_gpu:  # LMCache would examine every layer again for each chunk.
        connector.initialize_kvcaches_ptr(kvcaches=caches)
        connector._initialize_pointers(connector.kvcaches)
    return connector.engine_kv_format in _copies.FORMATS


def _queue(direction: object, connector: GPUConnector, chunks: Sequence[Entry], starts: Sequence[int], ends: Sequence[int],
           slots: torch.Tensor, cached_tokens: int = 0) -> _in_flight.Copy:
    """Queues a batch without waiting for the GPU. A load skips vLLM's cached tokens, whose blocks other requests may be reading."""
    device, lanes = connector.device, connector.kvctrl_lanes[direction]
    gpu = torch.get_device_module(device)
    tensors = [chunk.tensor for chunk in chunks]
    cache = _copies.PagedCache(connector.kv_cache_pointers_on_gpu[device.index], device, connector.page_buffer_size,
                               connector.engine_kv_format, connector.block_size, connector.head_size, connector.block_stride_elems)
    planes = _copies.Planes(inspect.unwrap(device_ops.multi_layer_kv_transfer), cache, tensors[0], direction)
    first = min(starts)
    slots = slots[first:max(ends)].cpu()
    plane_slots = _upload(planes.slots(slots), device)

    model_stream = gpu.current_stream(device)
    started, ended = gpu.Event(), gpu.Event(blocking=True)
    started.record(model_stream)
    for plane, (lane, lane_slots) in enumerate(zip(lanes, plane_slots)):
        lane.stream.wait_event(started)
        with gpu.stream(lane.stream):
            for tensor, start, end in zip(tensors, starts, ends):
                if cached_tokens < end:
                    run_kernel = partial(planes.copy, slots=lane_slots[start - first:end - first], skipped_tokens=max(0, cached_tokens - start))
                    _copy_plane(direction, tensor[plane:plane + 1], lane.buffer, run_kernel)
    for lane in lanes[1:]:
        lanes[0].stream.wait_stream(lane.stream)
    ended.record(lanes[0].stream)
    if direction == LOAD:
        model_stream.wait_event(ended)
    blocks = frozenset((slots // connector.block_size).unique_consecutive().tolist() if direction == STORE else ())
    return _in_flight.Copy(partial(gpu.set_device, device), started, ended, blocks, (plane_slots, tensors))


def _upload(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """From memory that is not pinned, the upload would wait for the forward pass."""
    return tensor if device.type == "cpu" else tensor.pin_memory().to(device, non_blocking=True)


def _copy_plane(direction: object, plane: torch.Tensor, buffer: torch.Tensor | None, run_kernel: Callable[[torch.Tensor], None]) -> None:
    if buffer is None or plane.is_cuda:
        return run_kernel(plane)
    if buffer.shape != plane.shape:  # a partial chunk
        buffer = buffer.view(-1)[:plane.numel()].view(plane.shape)
    if buffer.dtype != plane.dtype:
        buffer = buffer.view(plane.dtype)
    if direction == LOAD:
        buffer.copy_(plane, non_blocking=True)
        run_kernel(buffer)
    else:
        run_kernel(buffer)
        plane.copy_(buffer, non_blocking=True)
