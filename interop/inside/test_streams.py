"""Tests the order of the plugin's copies on a simulated GPU, which records its work, and runs only what a wait forces it to.

Work on another stream that nothing waits for therefore runs as late as CUDA allows. It runs in the same environment as test_copies.
"""

import contextlib
import functools
import unittest
from unittest import mock

import lmcache_cpu_connector
import torch
from test_copies import CHUNK_TOKENS, KERNEL, LLAMA, MLA, Engine, copying_with

from kvctrl_lmcache._gpu import _batches

TOKENS = 2 * CHUNK_TOKENS + 5
STARTS, ENDS = [0, CHUNK_TOKENS, 2 * CHUNK_TOKENS], [CHUNK_TOKENS, 2 * CHUNK_TOKENS, TOKENS]


def setUpModule():
    lmcache_cpu_connector.use_cuda_connectors()


class Stream:
    def __init__(self, *_):
        self.work, self.done = [], 0

    def run_to(self, position):
        while self.done < position:
            self.done += 1
            self.work[self.done - 1]()

    def synchronize(self):
        self.run_to(len(self.work))

    def wait_stream(self, other):
        self.work.append(functools.partial(other.run_to, len(other.work)))


class GPU(torch.overrides.TorchFunctionMode):
    def __init__(self):
        super().__init__()
        self.current = self.model = Stream()
        self.launches = 0

    def __torch_function__(self, function, types, args=(), kwargs=None):
        if function is torch.Tensor.copy_ and (kwargs or {}).get("non_blocking"):
            return self.current.work.append(functools.partial(function, *args))
        return function(*args, **(kwargs or {}))

    def launch(self, *args, **kwargs):
        self.launches += 1
        self.current.work.append(functools.partial(KERNEL, *args, **kwargs))

    @contextlib.contextmanager
    def stream(self, stream):
        previous, self.current = self.current, stream
        yield
        self.current = previous


class StreamsTest(unittest.TestCase):
    def setUp(self):
        gpu = self.gpu = GPU()
        self.enterContext(mock.patch.multiple(torch.cpu, Stream=Stream, stream=gpu.stream, current_stream=lambda _=None: gpu.current))
        self.enterContext(copying_with(gpu.launch))
        self.enterContext(gpu)

    def engines(self):
        yield Engine(LLAMA, "LBNHC")
        yield Engine(MLA, "LBNHC")
        yield Engine(LLAMA, "LBHNC", enable_pd=True, pd_role="sender", pd_buffer_size=1, pd_buffer_device="cpu")  # It has no buffer.
        yield Engine(MLA, "LBNHC", use_gpu_connector_v3=True)

    def forward(self, engine, value):
        """Queues a forward pass that writes every block."""
        self.gpu.model.work.append(lambda: [window.fill_(value) for window in engine._windows])

    def copy(self, method, engine, chunks, slots):
        getattr(engine.gpu_connector, method)(chunks, STARTS, ENDS, kvcaches=engine.caches, slot_mapping=slots)

    def chunks(self, engine, value=0):
        chunks = [engine.new_chunk(end - start) for start, end in zip(STARTS, ENDS)]
        for chunk in chunks:
            chunk.tensor.view(torch.uint8).fill_(value)
        return chunks

    def values(self, chunks):
        return {value for chunk in chunks for value in chunk.tensor.view(torch.uint8).unique().tolist()}

    def test_a_store_follows_the_forward_pass_and_is_complete(self):
        for engine in self.engines():
            chunks = self.chunks(engine)
            self.forward(engine, 7)
            self.copy("batched_from_gpu", engine, chunks, engine.take_slots(TOKENS))
            self.assertEqual(self.values(chunks), {7})

    def test_a_chunk_in_gpu_memory_is_complete(self):
        engine = Engine(LLAMA, "LBNHC")
        chunks = self.chunks(engine)
        self.forward(engine, 7)
        with mock.patch.object(torch.Tensor, "is_cuda", True):
            self.copy("batched_from_gpu", engine, chunks, engine.take_slots(TOKENS))
        self.assertEqual(self.values(chunks), {7})

    def test_lmcache_alone_stores_before_the_forward_pass(self):
        engine = Engine(LLAMA, "LBNHC")
        chunks = self.chunks(engine)
        self.forward(engine, 7)
        with mock.patch.object(_batches, "_is_packed", lambda *_: False), \
                mock.patch.object(_batches, "in_order", lambda original, *args, **kwargs: original(*args, **kwargs)):
            self.copy("batched_from_gpu", engine, chunks, engine.take_slots(TOKENS))
        self.assertNotEqual(self.values(chunks), {7})

    def test_a_load_lies_between_two_forward_passes(self):
        for engine in self.engines():
            slots = engine.take_slots(TOKENS)
            self.forward(engine, 7)  # for a request that has been preempted since
            self.copy("batched_to_gpu", engine, self.chunks(engine, 9), slots)
            self.gpu.model.synchronize()
            self.assertEqual(engine.contents()[:, :, slots - engine.first_slot].unique().tolist(), [9])

    def test_a_chunk_takes_two_launches(self):
        engine = Engine(LLAMA, "BLNHC")
        for method in "batched_from_gpu", "batched_to_gpu":
            self.gpu.launches = 0
            self.copy(method, engine, self.chunks(engine), engine.take_slots(TOKENS))
            self.assertEqual(self.gpu.launches, 2 * len(STARTS))


if __name__ == "__main__":
    unittest.main()
