"""Checks with LMCache's own caches and policies that the work of a store does not grow with the pins or the cache."""

import asyncio
import os
import tempfile
import threading
import unittest
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock

import torch
from lmcache_cpu_connector import in_process_module

import kvctrl_lmcache
from kvctrl_lmcache._cache import _pins

CPU, DISK = "LocalCPUBackend", "LocalDiskBackend"
SHAPE, CHUNK_BYTES = (1, 2, 256, 1, 4), 4096
CHUNKS, PROMPT_CHUNKS = 128, 8
MAX_CHECKS = 4  # of whether an entry can be evicted, for each stored chunk


def prompt(number: int) -> list[int]:
    return [number] * 256 * PROMPT_CHUNKS


@contextmanager
def running_engine(policy: str) -> Iterator[Any]:
    builder = in_process_module("cache_engine").LMCacheEngineBuilder
    with tempfile.TemporaryDirectory() as disk:
        size = CHUNKS * CHUNK_BYTES / 2**30
        config = in_process_module("config").LMCacheEngineConfig.from_defaults(
            cache_policy=policy, max_local_cpu_size=size, local_disk=disk, max_local_disk_size=size)
        metadata = in_process_module("metadata").LMCacheMetadata(
            model_name="m", world_size=1, local_world_size=1, worker_id=0, local_worker_id=0, kv_dtype=torch.bfloat16, kv_shape=SHAPE, role="worker")
        copies = in_process_module("gpu_connector.mock_gpu_connector").MockGPUConnector(SHAPE)
        engine = builder.get_or_create(policy, config, metadata, copies, lambda *_: None, lambda value, _: value)
        engine.post_init()
        try:
            yield engine
        finally:
            builder.destroy(policy)


def store(engine: Any, numbers: range) -> None:
    """Waits for each write, because a policy sees a chunk only once it is on the disk."""
    disk = engine.storage_manager.storage_backends[DISK]
    submit = disk.submit_put_task

    def write(*args: Any, **kwargs: Any) -> None:
        submit(*args, **kwargs)
        while disk.disk_worker.put_tasks:
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0.001), disk.loop).result()

    with mock.patch.object(disk, "submit_put_task", write):
        for number in numbers:
            engine.store(tokens=prompt(number))


def command(engine: Any, number: int, target: str) -> None:
    with mock.patch.object(engine, "lmcache_worker", mock.Mock()):
        _pins.run(engine, prompt(number), target, "")


@contextmanager
def counting_checks(engine: Any) -> Iterator[list[object]]:
    backends, checked = engine.storage_manager.storage_backends, list[object]()

    def counted(entries: Any) -> Any:
        kind = type(next(iter(entries.values())))
        original = kind.can_evict.fget

        def can_evict(entry: object) -> object:
            checked.append(entry)
            return original(entry)

        return mock.patch.object(kind, "can_evict", property(can_evict))

    with counted(backends[CPU].hot_cache), counted(backends[DISK].dict):
        yield checked


class EvictionTest(unittest.TestCase):
    def test_every_policy(self) -> None:
        self.assertTrue(kvctrl_lmcache.install())
        for policy in "LRU", "FIFO", "LFU", "MRU":
            with self.subTest(policy), running_engine(policy) as engine:
                self.check(engine)

    def check(self, engine: Any) -> None:
        prompts, deleters, remove = CHUNKS // PROMPT_CHUNKS, set(), os.remove

        def hits(numbers: range) -> list[int]:
            return [sum(engine.lookup(prompt(number), search_range=[location]) for number in numbers) // 256 for location in (CPU, DISK)]

        def record_removal(path: str) -> None:
            if path:
                deleters.add(threading.current_thread())
            remove(path)

        store(engine, range(prompts))
        pinned = range(prompts // 2, prompts) if engine.config.cache_policy == "MRU" else range(prompts // 2)  # the next to be evicted
        for location in CPU, DISK:
            for number in pinned:
                command(engine, number, location)
        with counting_checks(engine) as checked, mock.patch("os.remove", record_removal):
            store(engine, range(100, 100 + prompts))
        self.assertLessEqual(len(checked), MAX_CHECKS * CHUNKS)
        self.assertNotIn(threading.current_thread(), deleters)
        self.assertEqual(hits(pinned), [CHUNKS // 2] * 2)
        newest = [key for _, _, key in engine.token_database.process_tokens(prompt(99 + prompts))]
        on_disk = newest[-1:] if engine.config.cache_policy == "MRU" else newest  # There, each chunk evicts the one before.
        for location, keys in (CPU, newest), (DISK, on_disk):
            self.assertTrue(all(map(engine.storage_manager.storage_backends[location].contains, keys)), location)

        command(engine, 0, ";unpin-all")
        store(engine, range(200, 200 + prompts))
        self.assertLess(max(hits(pinned)), CHUNKS // 2, "chunks whose pins have ended must be evicted")
