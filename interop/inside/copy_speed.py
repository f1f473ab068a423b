"""Prints how fast the plugin stores and loads the chunks of Qwen3-8B, beside a plain copy of the same bytes. It runs in vLLM's environment."""

import time
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace

import torch

from kvctrl_lmcache import _upstream
from kvctrl_lmcache._gpu import _batches

HAS_GPU = torch.cuda.is_available()
LAYERS, HEADS, HEAD_SIZE, BLOCK_TOKENS, CHUNK_TOKENS = 36, 8, 128, 16, 256
CHUNKS, REPEATS = (32, 7) if HAS_GPU else (8, 1)
PYTHON_REPEATS = 100


def seconds(copy: Callable[[], object]) -> float:
    """Returns the shortest time until the device is idle again."""
    device, times = torch.cuda if HAS_GPU else torch.cpu, []
    for _ in range(REPEATS):
        device.synchronize()
        start = time.perf_counter()
        copy()
        device.synchronize()
        times.append(time.perf_counter() - start)
    return min(times)


def unrepaired(*_: object, **__: object) -> None:
    raise RuntimeError("the plugin has not recognized the layout of the KV cache")


def main() -> None:
    if not HAS_GPU:
        import lmcache_cpu_connector
        lmcache_cpu_connector.use_cuda_connectors()
        _upstream.get("device_ops").multi_layer_kv_transfer = lmcache_cpu_connector.multi_layer_kv_transfer
    device, blocks = torch.device("cuda:0" if HAS_GPU else "cpu"), CHUNKS * CHUNK_TOKENS // BLOCK_TOKENS
    memory = torch.zeros(LAYERS, blocks, BLOCK_TOKENS, HEADS, 2 * HEAD_SIZE, dtype=torch.bfloat16, device=device)
    pool = torch.zeros(CHUNKS, 2, LAYERS, CHUNK_TOKENS, HEADS * HEAD_SIZE, dtype=memory.dtype, pin_memory=HAS_GPU)
    connector = _upstream.get("VLLMPagedMemGPUConnectorV2")(HEADS * HEAD_SIZE, LAYERS, True, chunk_size=CHUNK_TOKENS, dtype=memory.dtype,
                                                            device=device, layout_hints={"kv_layout": "NHD"})
    chunks = [SimpleNamespace(tensor=page, metadata=SimpleNamespace(fmt=_upstream.get("MemoryFormat.KV_2LTD"))) for page in pool]
    starts = range(0, CHUNKS * CHUNK_TOKENS, CHUNK_TOKENS)
    slots = (torch.randperm(blocks)[:, None] * BLOCK_TOKENS + torch.arange(BLOCK_TOKENS)).flatten().to(device)
    batch = connector, chunks, starts, [start + CHUNK_TOKENS for start in starts]
    for name, copy, target, source in ("Stores", _batches.batched_from_gpu, pool, memory), ("Loads", _batches.batched_to_gpu, memory, pool):
        ours = seconds(partial(copy, unrepaired, *batch, kvcaches=list(memory.transpose(2, 3)), slot_mapping=slots))
        plain = seconds(partial(target.view(-1).copy_, source.view(-1), non_blocking=True))
        print(f"  {name}: {pool.nbytes / ours / 1e9:.1f} GB/s, which is {plain / ours:.0%} of a plain copy")

    launches: list[object] = []
    _upstream.get("device_ops").multi_layer_kv_transfer = lambda plane, *_, **__: launches.append(plane)
    start, request = time.thread_time(), {"kvcaches": list(memory.transpose(2, 3)), "slot_mapping": slots}
    for _ in range(PYTHON_REPEATS):
        _batches.batched_to_gpu(unrepaired, *batch, **request)
    count = PYTHON_REPEATS * CHUNKS
    print(f"  Loading a chunk takes {len(launches) / count:g} launches, and {(time.thread_time() - start) / count * 1e6:.0f} µs of Python")


if __name__ == "__main__":
    main()
