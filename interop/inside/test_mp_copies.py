"""Sends chunks through the copy path of LMCache's MP server and its kernel, on tensors that vLLM has allocated.

It runs in vLLM's environment, with vllm_plugins on PYTHONPATH. SEED selects the blocks and their contents.
"""

import dataclasses
import itertools
import os
import random
import unittest
from types import SimpleNamespace
from typing import Any

import lmcache_cpu_server
import lmcache_names
import torch
from lmcache import lmcache_native
from lmcache.integration.vllm.kv_cache_group_edits import apply_kv_cache_group_edits
from lmcache.integration.vllm.kv_cache_groups import create_engine_group_infos_from_vllm
from lmcache.integration.vllm.utils import translate_vllm_kv_cache_layout
from lmcache.v1.multiprocess import object_group_transfer
from lmcache.v1.multiprocess.object_group_transfer import downsample_and_stage_block_ids, transfer_kv_per_object_group
from lmcache.v1.platform.devices.cpu.cache_context import CPUCacheContext
from vllm.v1 import kv_cache_interface as vllm
from vllm.v1.worker.utils import allocate_kv_cache

SEED = int(os.environ.get("SEED", 1))
LAYOUTS = "LBNHC", "LBHNC", "BLNHC", "BLHNC"
SPECS = {
    "16-bit": vllm.FullAttentionSpec(block_size=16, num_kv_heads=3, head_size=64, dtype=torch.bfloat16),
    "FP8": vllm.FullAttentionSpec(block_size=32, num_kv_heads=4, head_size=128, dtype=torch.uint8),
    "one head": vllm.FullAttentionSpec(block_size=16, num_kv_heads=1, head_size=128, dtype=torch.float16),
    "as many heads as tokens": vllm.FullAttentionSpec(block_size=16, num_kv_heads=16, head_size=32, dtype=torch.bfloat16),
    "MLA": vllm.MLAAttentionSpec(block_size=64, num_kv_heads=1, head_size=576, dtype=torch.bfloat16),
    "MLA with FP8": vllm.MLAAttentionSpec(block_size=64, num_kv_heads=1, head_size=576, dtype=torch.uint8),
}
LAYERS = ["layer-0", "layer-1", "layer-2"]
CHUNK_TOKENS = 256
CHUNKS = 5  # more than the four that a load copies at a time


class Cache:
    """A rank's KV cache with random contents, as the MP server sees it."""

    def __init__(self, layout: str, spec: Any, blocks: int, parts: int = 1) -> None:
        """parts is the number of smaller blocks into which the attention backend splits each block."""
        page = spec.page_size_bytes  # of one block in one layer
        if layout.startswith("L"):  # Each layer holds all blocks.
            layer_stride = page * blocks
            block_stride = page
        else:  # Each block holds all layers.
            layer_stride = page
            block_stride = page * len(LAYERS)
        tensor = vllm.KVCacheTensor(page * blocks * len(LAYERS), LAYERS, layer_stride, block_stride)
        config = vllm.KVCacheConfig(blocks, [tensor], [vllm.KVCacheGroupSpec(LAYERS, spec)])
        layers = allocate_kv_cache(config, torch.device("cpu"), vllm.KVCacheLayout[layout], [spec.block_size // parts])
        storage = layers[LAYERS[0]].untyped_storage()  # All layers are views of it.
        self._memory = torch.empty(0, dtype=torch.uint8).set_(storage)
        self._memory.random_()
        self._shape = (blocks, len(LAYERS), page)
        self._strides = (block_stride, layer_stride, 1)

        hints = {"kv_layout": translate_vllm_kv_cache_layout(layout)}
        layers = apply_kv_cache_group_edits(config, layers, layout_hints=hints)
        # CUDA IPC passes a tensor with its dimensions in the order of its memory.
        handles = [SimpleNamespace(to_tensor=lambda layer=layer: lmcache_names.contiguity().attempt_permute_to_contiguous_view(layer))
                   for layer in layers.values()]
        groups = create_engine_group_infos_from_vllm(config, layers, layout_hints=hints)
        self._context = CPUCacheContext(handles, CHUNK_TOKENS, hints, groups)
        if hasattr(object_group_transfer, "build_dma_contexts"):  # From 0.6.0, a server does this when a rank registers.
            object_group_transfer.build_dma_contexts(self._context, None)

    def blocks(self) -> torch.Tensor:
        """Returns a copy of all bytes, by block and layer."""
        return self._memory.as_strided(self._shape, self._strides).clone()

    def store(self, blocks: list[int]) -> list[Any]:
        size = self._context.get_temp_object_group_buffer(0, 0).nbytes
        chunks = []
        for _ in range(CHUNKS):
            data = torch.zeros(size, dtype=torch.uint8)
            chunks.append(SimpleNamespace(raw_tensor=data, get_size=lambda: size, parent=lambda: None, get_l1_manager=lambda: None))
        self._transfer(blocks, chunks, 1, 0, lmcache_native.TransferDirection.D2H)
        return chunks

    def load(self, blocks: list[int], chunks: list[Any], skipped_tokens: int) -> None:
        self._transfer(blocks, chunks, self._context.max_batch_size, skipped_tokens, lmcache_native.TransferDirection.H2D)

    def _transfer(self, blocks: list[int], chunks: list[Any], batch: int, skipped_tokens: int, direction: Any) -> None:
        staged = downsample_and_stage_block_ids(self._context, [list(blocks)])
        transfer_kv_per_object_group(self._context, staged, chunks, 0, batch, skipped_tokens, direction, transfer_key="test")


def is_copied(rng: random.Random, layout: str, spec: Any, parts: int = 1) -> bool:
    """Stores blocks of one cache, and loads them into other blocks of another, except for a prefix that it already has."""
    count = CHUNKS * CHUNK_TOKENS // spec.block_size
    source = Cache(layout, spec, 2 * count, parts)
    destination = Cache(layout, spec, 2 * count, parts)
    stored = rng.sample(range(2 * count), count)
    loaded = rng.sample(range(2 * count), count)
    original = source.blocks()
    chunks = source.store(stored)
    for skipped in rng.randrange(1, count), 0:
        want = destination.blocks()
        want[loaded[skipped:]] = original[stored[skipped:]]
        destination.load(loaded, chunks, skipped * spec.block_size)
        if not torch.equal(destination.blocks(), want):
            return False
    return torch.equal(source.blocks(), original)


class MPCopiesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.rng = random.Random(SEED)
        torch.manual_seed(SEED)
        lmcache_cpu_server.use_kernel()

    def test_load_restores_every_byte_and_changes_nothing_else(self) -> None:
        for layout, name in itertools.product(LAYOUTS, SPECS):
            with self.subTest(layout=layout, cache=name):
                self.assertTrue(is_copied(self.rng, layout, SPECS[name]))

    def test_split_blocks_are_copied_wrongly(self) -> None:
        """This is why the plugin refuses them."""
        self.assertFalse(is_copied(self.rng, "LBNHC", dataclasses.replace(SPECS["16-bit"], block_size=32), parts=2))

    def test_kernel_rejects_more_than_32_heads(self) -> None:
        """LMCache's fallback has no such limit, so this also shows that the kernel is in use."""
        with self.assertRaisesRegex(RuntimeError, "Number of heads"):
            is_copied(self.rng, "LBNHC", dataclasses.replace(SPECS["16-bit"], num_kv_heads=40))


if __name__ == "__main__":
    unittest.main()
