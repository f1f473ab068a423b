"""Tests how the compress and decompress commands use the GPU. interop/in_process/steps_plugin.py tests their results."""

import importlib
import itertools
import sys
import unittest
import weakref
from types import SimpleNamespace
from unittest import mock

from kvctrl_lmcache._lmcache import CPU

MIB = 1 << 20
COMMANDS = list(itertools.product(("compress", "decompress"), (CPU, "RemoteBackend")))


class OutOfMemoryError(RuntimeError):
    pass


class CompressionTest(unittest.TestCase):
    """A rank has the fourth of four GPUs, each with 10,000 MiB. It holds one chunk of 10 MiB."""

    def setUp(self):
        self.gpu = mock.Mock(**{"device_count.return_value": 4, "mem_get_info.return_value": (2000 * MIB, 10_000 * MIB)})
        torch = mock.MagicMock(OutOfMemoryError=OutOfMemoryError)
        modules = mock.patch.dict(sys.modules, torch=torch, lmcache=mock.Mock(torch_dev=self.gpu))
        modules.start()
        self.addCleanup(modules.stop)
        self.memory = importlib.reload(importlib.import_module("kvctrl_lmcache._gpu._spare_memory"))
        self.compression = importlib.reload(importlib.import_module("kvctrl_lmcache._cache._compression"))
        torch.bfloat16.itemsize = 2
        self.engine = mock.MagicMock(**{"metadata.local_worker_id": 3, "metadata.get_dtypes.return_value": [torch.bfloat16],
                                        "metadata.get_shapes.return_value": [mock.Mock(numel=lambda: 5 * MIB)],
                                        "token_database.process_tokens.return_value": [(0, 256, "key")],
                                        "config.enable_scheduler_bypass_lookup": False, "config.external_lookup_client": None})
        self.worker = SimpleNamespace(vllm_config=SimpleNamespace(cache_config=SimpleNamespace(kv_cache_memory_bytes=None,
                                                                                               gpu_memory_utilization=0.9)))
        self.executor = mock.Mock(collective_rpc=lambda step, args=(): step(self.worker, *args))
        self.codec = self.gpu.codec  # Its calls are among the GPU's.
        self.codec.return_value = mock.Mock(), mock.Mock()

    def run_command(self, command, location, has_chunk=True):
        """Returns the names of the calls that reach the GPU."""
        self.gpu.reset_mock()
        entry = mock.Mock(is_pinned=False, **{"get_dtype.return_value": "bfloat16" if command == "compress" else None})
        self.engine.storage_manager.storage_backends = [location]
        self.engine.storage_manager.local_cpu_backend.hot_cache = {"key": entry} if has_chunk else {}
        self.engine.lookup.return_value = 256 * has_chunk
        getattr(self.compression, command)(self.codec, self.codec, self.engine, [], "cachegen", location, "event")
        return [name for name, *_ in self.gpu.mock_calls]

    def assert_refused(self, reason):
        for command in COMMANDS:
            with self.subTest(command), self.assertRaisesRegex(RuntimeError, reason):
                self.run_command(*command)
            self.codec.assert_not_called()

    def test_uses_the_gpu_of_its_rank_and_returns_the_memory(self):
        for command in COMMANDS:
            self.assertEqual(self.run_command(*command)[-4:], ["set_device", "mem_get_info", "codec", "empty_cache"])
            self.gpu.set_device.assert_called_once_with(3)

    def test_works_on_a_rank_without_a_gpu_of_its_own(self):
        self.gpu.device_count.return_value = 1
        self.assertEqual(self.run_command("compress", CPU), ["is_available", "device_count", "codec"])

    def test_leaves_the_gpu_alone_without_chunks(self):
        for command in COMMANDS:
            self.assertEqual(self.run_command(*command, has_chunk=False), [])

    def test_leaves_the_gpu_alone_until_the_engine_has_started(self):
        self.memory.withdraw(None, "the engine is starting")
        self.assert_refused("the engine is starting")
        self.assertEqual(self.gpu.mock_calls, [])
        self.memory.init_kv_output_aggregator(mock.Mock(), self.executor, None)
        self.assertIn("codec", self.run_command("compress", CPU))

    def test_leaves_the_gpu_alone_until_the_engine_is_wholly_awake(self):
        self.memory.sleep(lambda _: self.assert_refused("asleep"), self.executor)
        self.memory.wake_up(mock.Mock(), self.executor, ["weights"])
        self.assert_refused("asleep")
        self.executor.is_sleeping = False
        self.memory.wake_up(mock.Mock(), self.executor)
        self.assertIn("codec", self.run_command("compress", CPU))

    def test_takes_nothing_from_the_budget_of_vllm(self):
        self.worker.vllm_config.cache_config.gpu_memory_utilization = 0.999
        self.memory.offer(self.worker)
        self.assert_refused("only 10 MiB are spare")
        self.worker.vllm_config.cache_config.kv_cache_memory_bytes = 1  # vLLM then ignores the share.
        self.memory.offer(self.worker)
        self.assertIn("codec", self.run_command("compress", CPU))
        self.gpu.mem_get_info.return_value = 20 * MIB, 10_000 * MIB
        self.assert_refused("only 20 MiB are spare")

    def test_follows_the_budget_that_vllm_has_chosen_itself(self):
        cache = self.worker.vllm_config.cache_config
        cache.gpu_memory_utilization, cache.resolved_gpu_memory_utilization = None, 1.0  # the default of vLLM 0.36 with CUDA
        self.memory.init_kv_output_aggregator(mock.Mock(), self.executor, mock.Mock())
        self.assert_refused("only 0 MiB are spare")
        cache.resolved_gpu_memory_utilization = 0.92
        self.memory.offer(self.worker)
        self.assertIn("codec", self.run_command("compress", CPU))

    def test_frees_its_tensors_when_the_memory_runs_out(self):
        tensors, alive = weakref.WeakSet(), []

        def allocate(*_):
            tensor = OutOfMemoryError()
            tensors.add(tensor)
            raise OutOfMemoryError

        self.gpu.empty_cache.side_effect = lambda: alive.append(len(tensors))
        with self.assertRaisesRegex(RuntimeError, "run out of memory"):
            self.memory.run_with(1, 3, allocate)
        self.assertEqual(alive, [0])
