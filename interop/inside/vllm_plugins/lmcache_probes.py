"""A vLLM plugin, for tests only, that observes and delays LMCache through files in the engine's directory.

    transfers       gets a line with the number of chunks whenever the engine is about to read from a peer
    hold            delays those reads while it exists
    loads/          if it exists, gets the bytes of each chunk that a request loads, named after its first position
    round-loads     while it exists, requests load their chunks with the precision that CacheGen would leave
    fail-loads      makes loads from the CPU cache fail while it exists, and fail-loads-N only those of rank N
    load-failed     is created by such a load
    await-abort     after such a load, the scheduler waits for a client to abort a request, and then deletes this file
    queued-events   gets the number of events that LMCache keeps after each store, with enable_kv_events
    handshakes      gets a line for each handshake that the engine begins
    steps           if it exists, gets a line for each step of one token: the scheduler's CPU time and round trips, and the waiting requests
    hold-adapters   while it exists, a rank waits before it reads an adapter, and meanwhile has the file reading-adapter
    delay-adoption  while it exists, a rank does not begin to adopt chunks
    hold-adoption   while it exists, a rank that has adopted a few chunks waits, and meanwhile has the file adopting
    release-early   while it exists, kvctrl-lmcache has a deliberate bug
    short-loans     while it exists, the pages that the engine lends to a reader return at once

A request with "vllm_xargs": {"own_blocks": true} shares no blocks in vLLM's own cache. Unlike a salt, that does not affect LMCache.
With TEST_HUB_CACHE in its environment, an engine reads models from that cache, and names them as if it were online.
With TEST_WITHOUT_READ_FILE, its LMCache lacks a method that kvctrl-lmcache repairs.
With TEST_WITHOUT_SWITCHES, no repair can be turned off, which saves a look at a file in each call.

An engine with an MP server has own_blocks and hold-adapters too, but otherwise only these files:

    retrieves       gets a line for each load that is delayed
    hold            while it exists, the connector does not learn that a load has ended
    split-blocks    if it exists at the start, the attention backend supports only blocks of 32 tokens
"""

import asyncio
import functools
import importlib
import importlib.util
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import plugin_switches
from lmcache_cpu_connector import in_process_module, wrap_loads


def watch_transfers() -> None:
    channel = in_process_module("transfer_channel.nixl_channel").NixlChannel
    original = channel.async_batched_read

    async def read(self: Any, buffers: list[Any], *args: Any, **kwargs: Any) -> Any:
        with open("transfers", "a") as file:
            print(len(buffers), file=file)
        while Path("hold").exists():
            await asyncio.sleep(0.02)
        return await original(self, buffers, *args, **kwargs)

    channel.async_batched_read = read


def watch_handshakes() -> None:
    handshake: Any = importlib.import_module("kvctrl_lmcache._peers._handshake")
    original = handshake.initiate

    def initiate(*args: Any) -> Any:
        with open("handshakes", "a") as file:
            print(args[2], file=file)
        return original(*args)

    handshake.initiate = initiate


def watch_steps() -> None:
    from vllm.v1.core.sched.scheduler import Scheduler
    transport = in_process_module("rpc.zmq_transport").ZmqReqRepClientTransport
    original_schedule, original_send = Scheduler.schedule, transport.send_and_recv_all
    round_trips = 0

    def send(self: Any, message: Any) -> Any:
        nonlocal round_trips
        round_trips += 1
        return original_send(self, message)

    def schedule(self: Any, *args: Any, **kwargs: Any) -> Any:
        before, start = round_trips, time.thread_time()
        output = original_schedule(self, *args, **kwargs)
        seconds = time.thread_time() - start
        if Path("steps").exists() and output.total_num_scheduled_tokens == 1:
            with open("steps", "a") as file:
                print(seconds, round_trips - before, self.get_request_counts()[1], file=file)
        return output

    Scheduler.schedule, transport.send_and_recv_all = schedule, send


def rounded(chunk: Any) -> Any:
    """Rounds each token's keys, and its values, to 15 steps on either side of zero, as CacheGen does in a model's first layers."""
    largest = chunk.abs().amax(-1, keepdim=True)
    return ((chunk * (15 / largest) + 15).round() - 15) / 15 * largest


def watch_loads() -> None:
    def load(original: Callable[..., None], chunks: list[Any], starts: list[int], ends: list[int], **request: Any) -> None:
        if Path("round-loads").exists():
            chunks = [mock.Mock(tensor=rounded(chunk.tensor), metadata=chunk.metadata) for chunk in chunks]
        original(chunks, starts, ends, **request)
        if Path("loads").exists():
            for chunk, start in zip(chunks, starts):
                Path("loads", str(start)).write_bytes(chunk.tensor.float().numpy().tobytes())

    wrap_loads(lambda _, original: functools.partial(load, original))


def watch_events() -> None:
    engine = in_process_module("cache_engine").LMCacheEngine
    original = engine.store

    def store(self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        if self.kv_events_enabled:
            Path("queued-events").write_text(str(len(self.kv_events)))

    engine.store = store


def allow_failed_loads() -> None:
    backend = in_process_module("storage_backend.local_cpu_backend").LocalCPUBackend
    original = backend.batched_get_blocking

    def get(self: Any, keys: list[Any]) -> Any:
        if Path("fail-loads").exists() or Path(f"fail-loads-{self.metadata.worker_id}").exists():
            Path("load-failed").touch()
            return [None] * len(keys)
        return original(self, keys)

    backend.batched_get_blocking = get


def allow_awaited_aborts() -> None:
    from vllm.v1.engine.core import EngineCore
    original = EngineCore._process_aborts_queue

    def process(self: Any) -> None:
        if Path("await-abort").exists() and Path("load-failed").exists():
            while self.aborts_queue.empty():
                time.sleep(0.02)
            Path("await-abort").unlink()
        original(self)

    EngineCore._process_aborts_queue = process


def allow_own_blocks() -> None:
    from vllm.v1.core import kv_cache_utils
    original = kv_cache_utils.generate_block_hash_extra_keys

    def extra_keys(request: Any, *args: Any) -> Any:
        keys, next_image = original(request, *args)
        if request.sampling_params and (request.sampling_params.extra_args or {}).get("own_blocks"):
            keys = (*(keys or ()), request.request_id)
        return keys, next_image

    kv_cache_utils.generate_block_hash_extra_keys = extra_keys


def use_hub_cache(directory: str) -> None:
    importlib.import_module("huggingface_hub.constants").HF_HUB_CACHE = directory  # The fork server has already read HF_HUB_CACHE.
    importlib.import_module("vllm.engine.arg_utils").get_model_path = lambda model, revision: model


def allow_early_release() -> None:
    """Lets the source of a move release its pages before the destination has read them, instead of afterward."""
    source = importlib.import_module("kvctrl_lmcache._moves._source")
    original = source._transfer

    def transfer(*args: Any) -> None:
        *others, held = args
        pages = held.copy()
        if Path("release-early").exists():
            while held:
                held.pop().ref_count_down()
        original(*others, pages)

    source._transfer = transfer


def allow_short_loans() -> None:
    lender: Any = importlib.import_module("kvctrl_lmcache._peers._lender")
    original = lender._lend
    seconds = lender.LOAN_SECONDS

    def lend(*args: Any) -> Any:
        lender.LOAN_SECONDS = 0 if Path("short-loans").exists() else seconds
        return original(*args)

    lender._lend = lend


def allow_held_retrieves() -> None:
    from lmcache.integration.vllm.vllm_multi_process_adapter import LMCacheMPWorkerAdapter
    original = LMCacheMPWorkerAdapter.submit_retrieve_request
    held = Path("hold")

    def submit(self: Any, request: str, *args: Any, **kwargs: Any) -> None:
        original(self, request, *args, **kwargs)
        if held.exists():
            future, _ = self.retrieve_futures[request]
            has_ended = future.query
            future.query = lambda: not held.exists() and has_ended()
            with open("retrieves", "a") as file:
                print(request, file=file)

    LMCacheMPWorkerAdapter.submit_retrieve_request = submit


def allow_held_adapters() -> None:
    from vllm.lora.worker_manager import WorkerLoRAManager
    original = WorkerLoRAManager._load_adapter

    def load(*args: Any) -> Any:
        while Path("hold-adapters").exists():
            Path("reading-adapter").touch()
            time.sleep(0.02)
        Path("reading-adapter").unlink(missing_ok=True)
        return original(*args)

    WorkerLoRAManager._load_adapter = load


def split_blocks() -> None:
    from vllm.v1.attention.backends.cpu_attn import CPUAttentionBackend
    CPUAttentionBackend.get_supported_kernel_block_sizes = staticmethod(lambda *_: [32])


def allow_held_adoption() -> None:
    from kvctrl_lmcache._restarts import _adoption

    run = _adoption.Adoption.run

    def run_or_wait(adoption: Any, directories: list[str]) -> Iterator[None]:
        while Path("delay-adoption").exists():
            time.sleep(0.05)
            yield
        if Path("hold-adoption").exists():
            _adoption.BATCH_FILES = 2
        for _ in run(adoption, directories):
            yield
            while adoption.chunks >= 4 and Path("hold-adoption").exists():
                Path("adopting").touch()
                time.sleep(0.05)
                yield

    _adoption.Adoption.run = run_or_wait  # type: ignore[method-assign,assignment]


def register() -> None:
    # The tests that need the probes create one of these files.
    if Path("transfers").exists():
        watch_transfers()
        watch_loads()
        watch_events()
        watch_steps()
        allow_failed_loads()
        allow_awaited_aborts()
        allow_own_blocks()
        if directory := os.environ.get("TEST_HUB_CACHE"):
            use_hub_cache(directory)
        if os.environ.get("TEST_WITHOUT_READ_FILE"):
            del in_process_module("storage_backend.local_disk_backend").LocalDiskBackend.read_file
    elif Path("retrieves").exists():
        allow_held_retrieves()
        allow_own_blocks()
        if Path("split-blocks").exists():
            split_blocks()
    else:
        return
    if importlib.util.find_spec("kvctrl_lmcache"):
        allow_early_release()
        allow_short_loans()
        watch_handshakes()
        allow_held_adapters()
        allow_held_adoption()
        if not os.environ.get("TEST_WITHOUT_SWITCHES"):
            plugin_switches.install()


register.changes_weights = False  # type: ignore[attr-defined]
