"""Makes an MP server on a CPU copy with LMCache's CUDA kernel, which real_vllm/kernels.py has compiled, instead of with PyTorch.

These files in the server's directory disturb its transfers while they exist:

    hold-copies     the kernel waits before it touches the engine's blocks
    freeze          the server instead writes its process ID to the file frozen, and stops until it gets SIGCONT
    drop-transfers  each store and load raises an exception, so the server never responds to it
"""

import ctypes
import functools
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import torch
from lmcache_cpu_connector import load_kernel

FREEZING = threading.Lock()  # The thread of a second rank would empty the file frozen just before the process stops.
SHAPE_FIELDS = "kv_size", "nl", "nb", "bs", "nh", "hs", "element_size", "block_stride_elems"  # of PageBufferShapeDesc, in its order


@functools.cache
def kernel() -> Any:
    print("The MP server copies with the CUDA kernel", flush=True)
    return load_kernel("mp")


def multi_layer_block_kv_transfer(layers: torch.Tensor, chunks: list[int], blocks: torch.Tensor, device: object,
                                  direction: Any, shape: Any, chunk_tokens: int, kv_format: Any,
                                  skipped_blocks: int) -> None:
    """Takes the place of the kernel's Python binding."""
    assert all(tensor.is_contiguous() and tensor.dtype == torch.int64 for tensor in (layers, blocks))
    while Path("hold-copies").exists():
        time.sleep(0.02)
    with FREEZING:
        if Path("freeze").exists():
            Path("frozen").write_text(str(os.getpid()))
            signal.raise_signal(signal.SIGSTOP)
    transfer = kernel()
    chunk_addresses = (ctypes.c_void_p * len(chunks))(*chunks)
    shape_values = [getattr(shape, name) for name in SHAPE_FIELDS]
    shape_array = (ctypes.c_int * len(SHAPE_FIELDS))(*shape_values)
    error = transfer(ctypes.c_void_p(layers.data_ptr()), ctypes.c_void_p(blocks.data_ptr()), len(blocks),
                     chunk_addresses, len(chunks), int(direction), shape_array, chunk_tokens, int(kv_format),
                     skipped_blocks)
    if error:
        raise RuntimeError(error.decode())


def allow_dropped_transfers() -> None:
    from lmcache.v1.multiprocess.modules import lmcache_driven_transfer
    original = lmcache_driven_transfer.downsample_and_stage_block_ids

    def stage(*args: Any) -> Any:
        if Path("drop-transfers").exists():
            raise RuntimeError("the test drops this transfer")
        return original(*args)

    lmcache_driven_transfer.downsample_and_stage_block_ids = stage


def use_kernel() -> None:
    from lmcache import device_ops
    allow_dropped_transfers()
    device_ops.multi_layer_block_kv_transfer = multi_layer_block_kv_transfer
