"""Lends a command the GPU memory that vLLM does not need.

There is none while the engine starts, when any other use of the GPU would break the capture of a CUDA graph, or while it sleeps, when
the memory belongs to another program.
"""

import threading
from collections.abc import Callable
from typing import TypeVar

import torch

from .. import _upstream
from .._lmcache import Executor, RankWorker

T = TypeVar("T")

ADVICE = "lower --gpu-memory-utilization"

torch_dev = _upstream.get("torch_dev")

_in_use = threading.Lock()
_obstacle: str | None = None  # Outside vLLM, there never is one.
_share = 1.0  # the part of the GPU's memory that lies beyond vLLM's budget


def run_with(size: int, device_index: int, work: Callable[[], T]) -> T:
    """Runs work that needs this many bytes of a GPU, and returns them to the driver afterward.

    vLLM's budget counts as taken even while it is free, because a failed allocation in a forward pass ends the engine.
    """
    with _in_use:
        if _obstacle:
            raise RuntimeError(f"it needs the GPU, but {_obstacle}")
        if not torch_dev.is_available() or device_index >= torch_dev.device_count():  # A standalone rank needs no GPU.
            return work()
        torch_dev.set_device(device_index)  # The thread that runs commands begins with the first one.
        free, total = torch_dev.mem_get_info()
        if (spare := min(free, int(_share * total))) < size:
            raise RuntimeError(f"it needs {size >> 20} MiB of GPU memory, but only {spare >> 20} MiB are spare; {ADVICE}")
        try:
            try:
                return work()
            except torch.OutOfMemoryError:
                pass  # Leaving this block frees the tensors in the traceback.
            raise RuntimeError(f"the GPU has run out of memory; {ADVICE}")
        finally:
            torch_dev.empty_cache()


def withdraw(_worker: RankWorker | None, reason: str) -> None:
    """Returns when the running command has stopped using the GPU."""
    global _obstacle
    with _in_use:
        _obstacle = reason


def offer(worker: RankWorker) -> None:
    global _obstacle, _share
    cache = worker.vllm_config.cache_config
    budget = getattr(cache, "resolved_gpu_memory_utilization", cache.gpu_memory_utilization)  # In vLLM 0.36, the second can be None.
    _obstacle, _share = None, 1.0 if cache.kv_cache_memory_bytes else 1 - budget


def init_kv_output_aggregator(original: Callable[..., None], executor: Executor, connector: object) -> None:
    """vLLM calls this when its ranks have captured their graphs."""
    original(executor, connector)
    executor.collective_rpc(offer)


def sleep(original: Callable[..., None], executor: Executor, *args: object, **kwargs: object) -> None:
    if executor.vllm_config.kv_transfer_config:
        executor.collective_rpc(withdraw, args=("the engine is asleep",))
    original(executor, *args, **kwargs)


def wake_up(original: Callable[..., None], executor: Executor, *args: object, **kwargs: object) -> None:
    original(executor, *args, **kwargs)
    if executor.vllm_config.kv_transfer_config and not executor.is_sleeping:
        executor.collective_rpc(offer)
