"""Stores chunks to a disk with LMCache and the plugin on PYTHONPATH, which may be the previous release's.

Usage: store_speed.py DIRECTORY CHUNK_BYTES CHUNKS. For each line of input, it stores that many new chunks to a full disk, and prints the
seconds until they are written, and the CPU time until the process is idle.
"""

import contextlib
import importlib
import importlib.util
import itertools
import json
import os
import sys
import time
from concurrent.futures import Future
from typing import Any

import torch
from lmcache_cpu_connector import in_process_module

import kvctrl_lmcache
from kvctrl_lmcache._sharing import _weights

QUEUED_WRITES = 16


def create_engine(directory: str, chunk_bytes: int, chunks: int) -> Any:
    shape = 1, 2, 256, 1, chunk_bytes // 1024
    config = in_process_module("config").LMCacheEngineConfig.from_defaults(
        max_local_cpu_size=2 * chunk_bytes / 2**30, local_disk=directory, max_local_disk_size=chunks * chunk_bytes / 2**30)
    metadata = in_process_module("metadata").LMCacheMetadata(
        model_name="m", world_size=1, local_world_size=1, worker_id=0, local_worker_id=0, kv_dtype=torch.bfloat16, kv_shape=shape, role="worker")
    copies = in_process_module("gpu_connector.mock_gpu_connector").MockGPUConnector(shape)
    builder = in_process_module("cache_engine").LMCacheEngineBuilder
    engine = builder.get_or_create("m", config, metadata, copies, lambda *_: None, lambda value, _: value)
    engine.post_init()
    if importlib.util.find_spec("kvctrl_lmcache._restarts"):  # vLLM would do this.
        origin: Future[str] = Future()
        origin.set_result("weights")
        importlib.import_module("kvctrl_lmcache._restarts._keeper").start(engine, "run", _weights.Identity(), origin)
    return engine


def wait_idle() -> None:
    """The plugin syncs its files in the background."""
    before = 0.0
    while time.process_time() - before > 0.005:
        before = time.process_time()
        time.sleep(1)


def main() -> None:
    directory, chunk_bytes, chunks = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    with contextlib.redirect_stdout(sys.stderr):
        assert kvctrl_lmcache.install()
        engine = create_engine(directory, chunk_bytes, chunks)
    disk, hashes = engine.storage_manager.storage_backends["LocalDiskBackend"], itertools.count()
    page = engine.storage_manager.local_cpu_backend.allocate(engine.metadata.get_shapes(256), engine.metadata.get_dtypes(), engine.fmt)
    page.tensor.uniform_()

    def wait_writes(limit: int) -> None:
        while len(disk.disk_worker.put_tasks) > limit:
            time.sleep(0.001)

    for _ in sys.stdin:
        start, cpu = time.monotonic(), time.process_time()
        for chunk in itertools.islice(hashes, chunks):
            wait_writes(QUEUED_WRITES)
            disk.submit_put_task(engine.token_database._make_key_by_hash(chunk), page)
        wait_writes(0)
        seconds = time.monotonic() - start
        wait_idle()
        os.sync()  # On a disk of real size, the kernel has written a chunk long before its eviction.
        print(json.dumps([seconds, time.process_time() - cpu]), flush=True)
    in_process_module("cache_engine").LMCacheEngineBuilder.destroy("m")


if __name__ == "__main__":
    main()
