"""Measures the plugin beside no connector, vLLM's own offloading and an MP server, with the shape of Qwen3-8B and random weights.

The engines take turns, so that the GPU's clocks and temperature affect them alike. On a CPU, the figures mean nothing.
"""

import itertools
import json
import os
import random
import statistics
import subprocess
import time
import urllib.request
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace

from engine import INSIDE
from real_vllm.gpu_fixture import GPUFixture, Setup
from real_vllm.model import CHUNK_TOKENS, VOCABULARY
from real_vllm.mp_recipe import NODES
from real_vllm.outputs import CheckFailed, Engine, Prompt, reset_prefix_cache

NONE, PLUGIN, OFFLOADING, MP, READER = "no-connector", "plugin", "offloading", "mp-server", "reader"
CACHE_CHUNKS = 256  # 9 GiB
GPU_GIB_PER_ENGINE = 23
CLIENTS = 6
IDLE_SECONDS = 0.1  # between a miss and its hit, so that the store does not slow the load


@dataclass(frozen=True)
class Size:
    hit_tokens: Sequence[int]
    read_tokens: Sequence[int]
    repeats: int
    miss_tokens: int
    misses: int  # in each of the rounds
    rounds: int


ON_GPU = Size(hit_tokens=(3500, 14000), read_tokens=(2054, 8198), repeats=7, miss_tokens=4100, misses=24, rounds=3)
ON_CPU = Size(hit_tokens=(520,), read_tokens=(520,), repeats=1, miss_tokens=260, misses=4, rounds=1)


def run(fixture: GPUFixture, seed: int) -> None:
    if fixture.has_gpu and fixture.gpu_gib < GPU_GIB_PER_ENGINE:
        print(f"  The times need a GPU with {GPU_GIB_PER_ENGINE} GiB.", flush=True)
        return
    plugin = Setup(PLUGIN, fixture.large, chunks=CACHE_CHUNKS)
    cache_bytes = int(fixture.large.gib(CACHE_CHUNKS) * (1 << 30))
    offloading = {"kv_connector": "OffloadingConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"cpu_bytes_to_use": cache_bytes}}
    setups = [plugin, replace(plugin, name=READER, reads_peers=True), replace(plugin, name=NONE, connector={}),
              fixture.on_mp_server(replace(plugin, name=MP), NODES[1])]
    if fixture.has_gpu:  # vLLM has no offloading on a CPU.
        setups.append(replace(plugin, name=OFFLOADING, connector=offloading))
    times = Times(fixture, ON_GPU if fixture.has_gpu else ON_CPU, seed)
    server = fixture.start_mp_server(NODES[1], fixture.large, CACHE_CHUNKS)
    try:
        for group in itertools.batched(setups, int(fixture.gpu_gib) // GPU_GIB_PER_ENGINE or 2, strict=False):
            with fixture.running(*group) as engines:
                times.measure(engines)
    finally:
        print(times.table([NONE, PLUGIN, OFFLOADING, MP]), flush=True)
    server.terminate(120)
    command = [os.path.join(fixture.launcher.installation.bin_dir, "python3"), os.path.join(INSIDE, "copy_speed.py")]
    if subprocess.run(command, env=fixture.launcher.env | {"LMCACHE_LOG_LEVEL": "ERROR"}, cwd=fixture.launcher.run_dir).returncode:
        raise CheckFailed("the speed of the copies cannot be measured")


class Times:
    def __init__(self, fixture: GPUFixture, size: Size, seed: int) -> None:
        self._fixture, self._size = fixture, size
        self._rng = random.Random(f"times-{seed}")
        self._samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))  # by row and engine

    def measure(self, engines: Sequence[Engine]) -> None:
        size, by_name = self._size, {engine.name: engine for engine in engines}
        contenders = [engine for engine in engines if engine.name != READER]
        for length, repeat, engine in itertools.product(size.hit_tokens, range(1 + size.repeats), contenders):
            miss, hit = self._miss_and_hit(engine, length)
            if repeat:  # The first warms the engine up.
                self._samples[f"First token after a miss, {length:,} tokens (ms)"][engine.name].append(miss)
                self._samples[f"First token after a hit, {length:,} tokens (ms)"][engine.name] += [] if hit is None else [hit]
        for repeat, engine in itertools.product(range(1 + size.rounds), contenders):
            rate = self._rate_of_misses(engine)
            self._samples[f"Misses of {size.miss_tokens:,} tokens per second"][engine.name] += [rate] if repeat else []
        if PLUGIN in by_name and READER in by_name:
            for length, repeat in itertools.product(size.read_tokens, range(1 + size.repeats // 2 + 1)):
                computed, read = self._compute_and_read(by_name[PLUGIN], by_name[READER], length)
                if repeat:
                    self._samples[f"First token after a miss, {length:,} tokens (ms)"][PLUGIN].append(computed)
                    self._samples[f"First token after a read over TCP, {length:,} tokens (ms)"][PLUGIN].append(read)

    def table(self, columns: Sequence[str]) -> str:
        """Returns the medians."""
        width = max(map(len, self._samples), default=0)
        lines = ["", f"  {'':<{width}}" + "".join(f"{column:>14}" for column in columns)]
        for row, samples in self._samples.items():
            cells = (f"{statistics.median(samples[column]):.4g}" if samples[column] else "-" for column in columns)
            lines.append(f"  {row:<{width}}" + "".join(f"{cell:>14}" for cell in cells))
        return "\n".join(lines)

    def _miss_and_hit(self, engine: Engine, length: int) -> tuple[float, float | None]:
        tokens = self._prompt(length)
        miss, _ = first_token(engine, tokens)
        if engine.name == NONE:
            return miss, None
        for _ in range(10):
            time.sleep(IDLE_SECONDS)
            first_token(engine, self._prompt(8))  # Some connectors finish a store only in a later step.
            reset_prefix_cache(engine)
            first_token(engine, self._prompt(8))  # The plugin checks the weights in the first step after a reset.
            hit, cached = first_token(engine, tokens)
            if cached > length - CHUNK_TOKENS:
                return miss, hit
        raise CheckFailed(f"{engine.name} does not serve a prompt of {length} tokens from its CPU cache")

    def _rate_of_misses(self, engine: Engine) -> float:
        prompts = [self._prompt(self._size.miss_tokens) for _ in range(self._size.misses)]
        start = time.perf_counter()
        with ThreadPoolExecutor(CLIENTS) as pool:
            list(pool.map(lambda tokens: first_token(engine, tokens, output_tokens=8), prompts))
        return len(prompts) / (time.perf_counter() - start)

    def _compute_and_read(self, holder: Engine, reader: Engine, length: int) -> tuple[float, float]:
        prompt = Prompt("read", self._prompt(length), [])
        computed, _ = first_token(holder, prompt.tokens)
        self._fixture.in_process.wait_lookup(prompt, {holder: "LocalCPUBackend"})
        read, cached = first_token(reader, prompt.tokens)
        if cached != prompt.hit:
            raise CheckFailed(f"{reader.name} has read {cached} of {prompt.hit} tokens from its peer")
        return computed, read

    def _prompt(self, length: int) -> list[int]:
        return self._rng.choices(VOCABULARY, k=length)


def first_token(engine: Engine, tokens: list[int], output_tokens: int = 1) -> tuple[float, int]:
    """Returns the milliseconds until the first token, and the number of cached tokens. It waits for the whole response."""
    body = {"prompt": tokens, "max_tokens": output_tokens, "temperature": 0, "ignore_eos": True, "stream": True,
            "stream_options": {"include_usage": True}}
    request = urllib.request.Request(f"{engine.url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
    start = time.perf_counter()
    with urllib.request.urlopen(request, timeout=120) as response:
        events = [(time.perf_counter(), line) for line in response if line.startswith(b"data: {")]
    usage = json.loads(events[-1][1].removeprefix(b"data: "))["usage"]
    return 1000 * (events[0][0] - start), (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
