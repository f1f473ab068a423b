"""Sends chunks through LMCache's own connector and kernel, with the plugin's repair, on tensors that vLLM has laid out.

It runs in vLLM's environment, with vllm_plugins and the plugin on PYTHONPATH. SEED selects the blocks and their contents.
"""

import contextlib
import dataclasses
import itertools
import mmap
import os
import random
import unittest
from types import SimpleNamespace
from unittest import mock

import lmcache_cpu_connector
import lmcache_names
import torch
from lmcache import device_ops
from lmcache.integration.vllm.utils import translate_vllm_kv_cache_layout
from lmcache.utils import EngineType
from lmcache_cpu_connector import in_process_module
from vllm.v1 import kv_cache_interface as interface
from vllm.v1.kv_cache_layout import KVCacheLayout

from kvctrl_lmcache import _upstream
from kvctrl_lmcache._gpu import _self_test
from kvctrl_lmcache._repairs import REPAIRS

MemoryFormat = lmcache_names.memory_management().MemoryFormat

SEED = int(os.environ.get("SEED", 1))
CHUNK_TOKENS = 256
# A layout lists the dimensions of the cache from the outermost: layer, block, token (N), head and channel.
LAYOUTS = "LBNHC", "LBHNC", "BLNHC", "BLHNC"
MAP_NORESERVE = 0x4000
FULL_ATTENTION = getattr(interface, "FullAttentionSpec", interface.AttentionSpec)  # vLLM 0.36 has only the latter.
KERNEL = lmcache_cpu_connector.multi_layer_kv_transfer
FALLBACK = device_ops.multi_layer_kv_transfer


@dataclasses.dataclass(frozen=True)
class Model:
    name: str
    heads: int
    head_size: int
    dtype: torch.dtype = torch.bfloat16
    planes: int = 2  # keys and values, or 1 for MLA
    layers: int = 3
    block_size: int = 16
    kernel_block_size: int | None = None  # if the attention backend splits the blocks


LLAMA = Model("Llama 3", heads=8, head_size=128)
MLA = Model("MLA", heads=1, head_size=576, planes=1, block_size=64)
MODELS = (
    LLAMA,
    MLA,
    Model("gpt-oss", heads=8, head_size=64),
    Model("Gemma 3", heads=4, head_size=256),
    Model("Phi-3", heads=4, head_size=96, dtype=torch.float16),
    Model("FP8", heads=8, head_size=128, dtype=torch.uint8),
    Model("one head", heads=1, head_size=128),
    Model("as many heads as tokens", heads=16, head_size=32, dtype=torch.float32),
    Model("blocks larger than chunks", heads=2, head_size=64, block_size=384),
    Model("split blocks", heads=2, head_size=128, block_size=128, kernel_block_size=64),
)


def setUpModule():
    lmcache_cpu_connector.use_cuda_connectors()


@contextlib.contextmanager
def copying_with(kernel, repaired=True):
    """Makes LMCache copy with this kernel, with or without the plugin's repairs of the kernel and the connectors."""
    with contextlib.ExitStack() as patches:
        patches.enter_context(mock.patch.object(device_ops, "multi_layer_kv_transfer", kernel))
        for patch in (patch for repair in REPAIRS for patch in repair.patches):
            if repaired and patch.target.startswith(("device_ops.", "VLLMPagedMemGPUConnector")):
                owner = _upstream.get(patch.owner)
                patches.callback(setattr, owner, patch.attribute, getattr(owner, patch.attribute))
                patch.apply()
        yield


def cases():
    """Yields each model with each layout in which vLLM can serve it."""
    for model, layout in itertools.product(MODELS, LAYOUTS):
        if not (model.kernel_block_size and layout.startswith("B")):
            yield model, layout


class Engine:
    """A KV cache and its connector. Only the last blocks are used, so the memory of the others is never touched."""

    def __init__(self, model, layout, blocks=None, gib=0, **settings):
        """Allocates the cache.

        blocks is the number of used blocks. They follow gib GiB of unused ones in each layer. settings are added to
        LMCache's configuration.
        """
        self.model = model
        self.random = random.Random(f"{SEED} {model.name} {layout}")
        kind = interface.MLAAttentionSpec if model.planes == 1 else FULL_ATTENTION
        spec = kind(block_size=model.block_size, num_kv_heads=model.heads, head_size=model.head_size, dtype=model.dtype)
        page = spec.page_size_bytes  # of one block in one layer
        is_block_major = layout.startswith("B")  # Each block then holds all layers.
        block_stride = model.layers * page if is_block_major else page
        used = blocks or 4 * (CHUNK_TOKENS // model.block_size + 2)
        total = used + (gib << 30) // block_stride
        layer_stride = page if is_block_major else total * page
        size = total * model.layers * page

        # The mapping is three times as large as the cache, so that the stray writes of the unrepaired kernel stay inside it.
        memory = mmap.mmap(-1, 3 * size, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | MAP_NORESERVE)
        raw = torch.frombuffer(memory, dtype=torch.int8)[:size]
        layer_names = [str(i) for i in range(model.layers)]
        placement = interface.KVCacheTensor(
            size=size, layers=layer_names, layer_stride=layer_stride, block_stride=block_stride)
        self.caches = interface.create_kv_cache_views(raw, spec, total, KVCacheLayout[layout], placement, model.kernel_block_size)
        self.blocks = list(range(total - used, total))
        self.random.shuffle(self.blocks)

        self.first_slot = (total - used) * model.block_size
        # Each layer's window has the bytes of the used blocks, which get random contents.
        self._windows = [cache.view(torch.uint8)[self.first_slot // cache.shape[2]:] for cache in self.caches]
        generator = torch.Generator().manual_seed(self.random.getrandbits(63))
        for window in self._windows:
            window.random_(generator=generator)

        self.metadata = in_process_module("metadata").LMCacheMetadata(
            model_name=model.name, world_size=1, local_world_size=1, worker_id=0, local_worker_id=0, kv_dtype=model.dtype,
            kv_shape=(model.layers, model.planes, CHUNK_TOKENS, model.heads, model.head_size),
            use_mla=model.planes == 1, chunk_size=CHUNK_TOKENS)
        config = in_process_module("config").LMCacheEngineConfig.from_defaults(**settings)
        self.use_layerwise = config.use_layerwise
        self.gpu_connector = in_process_module("gpu_connector").CreateGPUConnector(
            config, self.metadata, EngineType.VLLM, layout_hints={"kv_layout": translate_vllm_kv_cache_layout(layout)})

    def take_slots(self, tokens):
        """Returns the slots of a request in unused blocks, which are in no particular order."""
        size = self.model.block_size
        blocks = torch.tensor([self.blocks.pop() for _ in range(0, tokens, size)])
        return (blocks[:, None] * size + torch.arange(size)).flatten()[:tokens]

    def contents(self):
        """Returns the bytes of the used blocks by plane, layer and slot, as a chunk holds them."""
        rows = torch.stack(self._windows).transpose(2, 3).flatten(1, 2)  # by layer, slot and head
        return torch.stack(rows.chunk(self.model.planes, dim=-1)).flatten(3)

    def new_chunk(self, tokens):
        model = self.model
        tensor = torch.zeros(model.planes, model.layers, tokens, model.heads * model.head_size, dtype=model.dtype)
        memory_format = MemoryFormat.KV_MLA_FMT if model.planes == 1 else MemoryFormat.KV_2LTD
        return _self_test._Chunk(tensor, SimpleNamespace(fmt=memory_format))


class CopiesTest(unittest.TestCase):
    def round_trip(self, source, destination, tokens, skipped=0):
        """Stores a prompt, and loads all but its first tokens into other blocks."""
        starts = list(range(0, tokens, CHUNK_TOKENS))
        ends = [*starts[1:], tokens]
        chunks = [source.new_chunk(end - start) for start, end in zip(starts, ends)]
        stored = source.take_slots(tokens)
        loaded = destination.take_slots(tokens)
        before = source.contents()
        prompt = before[:, :, stored - source.first_slot]
        source.gpu_connector.batched_from_gpu(chunks, starts, ends, kvcaches=source.caches, slot_mapping=stored)
        chunk_bytes = torch.cat([chunk.tensor for chunk in chunks], 2).view(torch.uint8)
        self.assertTrue(torch.equal(chunk_bytes, prompt), "the chunks are wrong")
        self.assertTrue(torch.equal(source.contents(), before), "the store has changed the cache")

        want = destination.contents()
        want[:, :, loaded[skipped:] - destination.first_slot] = prompt[:, :, skipped:]
        destination.gpu_connector.batched_to_gpu(
            chunks, starts, ends, kvcaches=destination.caches, slot_mapping=loaded, vllm_cached_tokens=skipped)
        self.assertTrue(torch.equal(destination.contents(), want), "the load is wrong, or has changed other blocks")

    def test_whole_and_partial_chunks_and_skipped_prefixes(self):
        for model, layout in cases():
            with self.subTest(model=model.name, layout=layout), copying_with(KERNEL):
                engine = Engine(model, layout)
                self.round_trip(engine, engine, CHUNK_TOKENS + engine.random.randrange(1, model.block_size))
                self.round_trip(engine, engine, CHUNK_TOKENS, skipped=engine.random.randrange(1, CHUNK_TOKENS))

    def test_chunks_suit_every_layout_and_block_size(self):
        for model, (first, second) in itertools.product((LLAMA, MLA), itertools.permutations(LAYOUTS, 2)):
            with self.subTest(model=model.name, layouts=(first, second)), copying_with(KERNEL):
                source = Engine(model, first)
                destination = Engine(dataclasses.replace(model, block_size=32), second)
                self.round_trip(source, destination, CHUNK_TOKENS)

    def test_offsets_beyond_16_gib(self):
        fp8 = Model("FP8", heads=8, head_size=64, dtype=torch.uint8)
        for model, layout in itertools.product((LLAMA, MLA, fp8), LAYOUTS):
            with self.subTest(model=model.name, layout=layout), copying_with(KERNEL):
                engine = Engine(model, layout, gib=40)
                self.round_trip(engine, engine, CHUNK_TOKENS + 5)

    def test_refuses_slots_beyond_32_bits(self):
        engine = Engine(Model("FP8", heads=1, head_size=16, dtype=torch.uint8), "BLNHC", gib=33)
        with copying_with(KERNEL), self.assertRaisesRegex(OverflowError, "VLLM_KV_CACHE_LAYOUT"):
            self.round_trip(engine, engine, CHUNK_TOKENS)

    def test_negative_slots_are_skipped(self):
        for layout in LAYOUTS:
            engine = Engine(LLAMA, layout)
            before = engine.contents()
            with copying_with(KERNEL):
                chunk = engine.new_chunk(16)
                slots = torch.full([16], -1)
                engine.gpu_connector.batched_to_gpu([chunk], [0], [16], kvcaches=engine.caches, slot_mapping=slots)
            self.assertTrue(torch.equal(engine.contents(), before))

    def test_fails_without_the_repair(self):
        for model, layout in cases():
            if model == MLA and layout.endswith("NHC"):
                continue  # Only this case escapes the bug.
            with self.subTest(model=model.name, layout=layout), copying_with(KERNEL, repaired=False):
                engine = Engine(model, layout)
                with self.assertRaisesRegex(AssertionError, "the chunks are wrong"):
                    self.round_trip(engine, engine, CHUNK_TOKENS)

    def test_v3_connector_works_only_with_mla(self):
        for layout in LAYOUTS:
            with self.subTest(layout=layout), copying_with(KERNEL):
                engine = Engine(MLA, layout, use_gpu_connector_v3=True)
                _self_test.check(engine, engine.caches)
                self.round_trip(engine, engine, CHUNK_TOKENS + 5)
                engine = Engine(LLAMA, layout, use_gpu_connector_v3=True)
                with self.assertRaisesRegex(RuntimeError, "must match the size"):
                    self.round_trip(engine, engine, CHUNK_TOKENS)

    def test_layerwise_connector_crashes(self):
        for model in LLAMA, MLA:
            with self.subTest(model=model.name):
                engine = Engine(model, "LBNHC", use_layerwise=True)
                with self.assertRaises(AssertionError):
                    steps = engine.gpu_connector.batched_from_gpu(
                        [], [0], [16], kvcaches=engine.caches, slot_mapping=engine.take_slots(16), sync=True)
                    next(steps)


class SelfTestTest(unittest.TestCase):
    """Tests the self-test with which the plugin checks an engine's copies when it starts."""

    def accepts(self, engine, caches=None):
        before = engine.contents()
        generator = torch.get_rng_state()
        with copying_with(KERNEL):
            _self_test.check(engine, caches or engine.caches)
        self.assertTrue(torch.equal(engine.contents(), before), "the cache has changed")
        self.assertTrue(torch.equal(torch.get_rng_state(), generator), "vLLM's random numbers have changed")
        self.assertEqual(engine.gpu_connector.kv_cache_pointers_on_gpu, {})

    def refuses(self, engine):
        message = "wrong answers.*cuda_ops.*MP mode.*KVCTRL_SELF_TEST=0"
        with self.assertLogs("kvctrl_lmcache", "ERROR"), self.assertRaisesRegex(ValueError, message):
            _self_test.check(engine, engine.caches)

    def test_accepts_healthy_engines(self):
        for model, layout in cases():
            with self.subTest(model=model.name, layout=layout):
                self.accepts(Engine(model, layout))

    def test_accepts_layers_that_share_a_cache(self):
        engine = Engine(LLAMA, "LBNHC")
        self.accepts(engine, [*engine.caches[:2], engine.caches[1]])

    def test_tests_the_smallest_caches(self):
        for blocks in 2, 3, 4, 17:
            with self.subTest(blocks=blocks):
                self.accepts(Engine(LLAMA, "LBNHC", blocks))
                with copying_with(KERNEL, repaired=False):
                    self.refuses(Engine(LLAMA, "LBNHC", blocks))

    def test_accepts_the_layouts_of_older_vllm_releases(self):
        for shape in (2, 80, 16, 8, 128), (80, 2, 16, 8, 128):
            with self.subTest(shape=shape):
                self.accepts(Engine(LLAMA, "LBNHC"), [torch.zeros(shape, dtype=LLAMA.dtype) for _ in range(LLAMA.layers)])

    def test_refuses_wrong_copies(self):
        faults = ("unrepaired", KERNEL, False), ("fallback", FALLBACK, True), ("unrepaired fallback", FALLBACK, False)
        for layout, (name, kernel, repaired) in itertools.product(LAYOUTS, faults):
            with self.subTest(name, layout=layout), copying_with(kernel, repaired):
                self.refuses(Engine(LLAMA, layout))

    def test_can_be_switched_off(self):
        engine = Engine(LLAMA, "LBNHC")
        with copying_with(KERNEL, repaired=False), mock.patch.dict(os.environ, KVCTRL_SELF_TEST="0"), \
                self.assertLogs("kvctrl_lmcache", "WARNING"):
            _self_test.check(engine, engine.caches)


if __name__ == "__main__":
    unittest.main()
