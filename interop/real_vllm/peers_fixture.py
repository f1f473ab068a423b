"""Engines that read from each other, and what their metrics and probes show of that."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from processes import wait_until
from real_vllm import install
from real_vllm.client import call, metric_sum
from real_vllm.in_process_fixture import CPU, InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import DO_NOT_STORE, PROMPT_CHUNKS, Engine, OutputChecker, Prompt, eventually, expect, reset_prefix_cache
from real_vllm.sharing_moves import TEST_PLUGINS
from real_vllm.variants import ModelLink, Variants

TIMEOUT_SECONDS = 18  # On a busy machine, the default would turn reads into misses.
RECOVERY_SECONDS = 120  # for a pause of 30 s, or the release of pages after as long
METRIC_PREFIX = "vllm:kvctrl_peer_"


def reads_yaml() -> str:
    return Recipe().peer_reads_yaml().replace("lookup_timeout_ms: 3000", f"lookup_timeout_ms: {1000 * TIMEOUT_SECONDS}")


def previous_plugin_variables(launcher: Launcher) -> dict[str, str]:
    """Returns the environment of an engine with the previous release's plugin, which does not fit the probes."""
    path = os.pathsep.join([install.previous_plugin_path(launcher.installation), launcher.env["PYTHONPATH"]])
    return {"PYTHONPATH": path, "VLLM_PLUGINS": "kvctrl_lmcache," + TEST_PLUGINS.replace("lmcache_probes,", "")}


def counted_reads(engine: Engine, result: str) -> int:
    """Returns the count of all ranks in the engine's /metrics."""
    lines = call(f"{engine.url}/metrics").splitlines()
    return sum(int(float(line.split()[-1])) for line in lines if line.startswith(METRIC_PREFIX + "reads_total{") and f'result="{result}"' in line)


def metric(engine: Engine, name: str) -> float:
    return metric_sum(engine.url, METRIC_PREFIX + name)


class PeersFixture(InProcessFixture):
    """Engines a and b read from peers. They have adapters, and load their model through a link."""

    def __init__(self, launcher: Launcher, outputs: OutputChecker) -> None:
        self.outputs = outputs
        self.files = Variants(launcher.installation.variants)
        self.link = ModelLink(str(Path(launcher.run_dir, "model")), launcher.installation.truncated_model)
        self.model = Model(self.link.path)
        self._received = 0  # the chunks that the reader had begun to read before its transfers were held
        flags = ["--served-model-name", SERVED_MODEL, *self.files.engine_flags()]
        super().__init__(launcher, self.model, flags=flags, settings=["require-engine-plugin=false"], yaml=reads_yaml())

    def held_by(self, holder: Engine, name: str = "shared", chunks: int = PROMPT_CHUNKS) -> Prompt:
        """Returns a new prompt that every replica finds only on this engine."""
        prompt = self.outputs.store(holder, name, chunks)
        self.wait_holders(prompt, holder)
        return prompt

    def wait_holders(self, prompt: Prompt, *holders: Engine) -> None:
        self.wait_lookup(prompt, dict.fromkeys(holders, CPU))

    def probe(self, reader: Engine, prompt: Prompt) -> int:
        """Checks a prompt's output, and returns its cached tokens. Only a read can add it to the engine's cache."""
        reset_prefix_cache(reader)
        return self.outputs.check_with_fields(reader, prompt, DO_NOT_STORE)

    def check_read(self, reader: Engine, prompt: Prompt, cached: int | None = None) -> None:
        """By default, the whole prompt must hit."""
        self.outputs.overwrite_blocks(reader)
        expect(f"cached tokens of the {prompt.name} prompt on {reader.name}", self.probe(reader, prompt), prompt.hit if cached is None else cached)

    def wait_until_reads(self, reader: Engine, holder: Engine) -> None:
        prompt = self.held_by(holder, "resumed")
        wait_until(f"{reader.name} reads from {holder.name} again", lambda: self.probe(reader, prompt) == prompt.hit, RECOVERY_SECONDS, interval=3)

    @contextmanager
    def counting(self, reader: Engine, result: str, count: int = 1) -> Iterator[None]:
        want = counted_reads(reader, result) + count
        yield
        eventually(f"reads of {reader.name} with the result {result}", lambda: counted_reads(reader, result), want, 10)

    @contextmanager
    def holding_transfer(self, reader: Engine) -> Iterator[None]:
        """Keeps the reader's transfers from starting until the block ends. The peer has lent its pages by then."""
        self._received = self.probes[reader].received_chunks()
        with self.probes[reader].enabled("hold"):
            yield

    def wait_transfer(self, reader: Engine) -> None:
        wait_until(f"{reader.name} begins a transfer", lambda: self.probes[reader].received_chunks() > self._received)

    @contextmanager
    def during_read(self, reader: Engine, prompt: Prompt) -> Iterator[Future[int]]:
        """Runs the block just before the transfer of a prompt, and then waits for its request. It yields the future cached tokens."""
        with ThreadPoolExecutor(1) as pool, self.holding_transfer(reader):
            request = pool.submit(self.probe, reader, prompt)
            self.wait_transfer(reader)
            yield request
        request.result()

    def add_pair(self, name: str, model: Model, yaml: str = "", variables: dict[str, str] | None = None) -> list[Engine]:
        return [self.add_engine(f"{name}-{number}", model=model, yaml=reads_yaml() + yaml, variables=variables) for number in (1, 2)]

    def add_data_parallel_ranks(self) -> tuple[Engine, list[Engine]]:
        server = self.add_engine("vllm-dp", model=dataclasses.replace(self.model, replicas=2), yaml=reads_yaml())
        return server, [Engine(f"{server.name}-dp{rank}", server.url, rank) for rank in range(2)]
