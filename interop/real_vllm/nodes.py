"""Runs an engine as vLLM's two nodes, with a pipeline stage on each, beside an equal one on a single machine."""

from __future__ import annotations

import os

from real_vllm import models_table
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS, Recipe
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.models import MLA
from real_vllm.outputs import HIT, Engine, OutputChecker, Prompt, expect

STAGES = "--tensor-parallel-size", "1", "--pipeline-parallel-size", "2"
OPENS_PORT = "takes its lookups at tcp://"


class NodesTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._installation = launcher.installation
        self._outputs = OutputChecker(seed)
        self._dense = Model(self._installation.two_rank_model, ranks=2)
        self._fixture = InProcessFixture(launcher, self._dense, has_engines=False)

    def run(self) -> None:
        for scenario in self.dense, self.mla:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        print(f"  {self._outputs.summary()}", flush=True)

    def mla(self) -> None:
        model = Model(os.path.join(self._installation.families, "deepseek"), ranks=2, values_per_token=576 // 2, block_tokens=16)
        settings = "".join(f"{line}\n" for line in models_table.row_of(MLA).settings)
        spread, single = self._start_pair("mla", model, settings, {"TEST_FAMILY": "deepseek"})
        self._check_cache(spread, single)
        self._stop(spread, single)

    def dense(self) -> None:
        spread, single = self._start_pair("dense", self._dense, Recipe().peer_reads_yaml(), {})
        self._check_cache(spread, single)
        for holder, reader in (single, spread), (spread, single):
            prompt = self._store(holder, "read")
            self._check_load(reader, prompt, HIT)
            self._fixture.wait_lookup(prompt, {holder: CPU, reader: CPU})
        self._stop(spread, single)

    def _start_pair(self, name: str, model: Model, yaml: str, variables: dict[str, str]) -> tuple[Engine, Engine]:
        yaml += "lookup_timeout_ms: 30000\n"  # A lookup that takes this long has not reached a rank, even on a busy machine.
        yaml += "p2p_host: 127.0.0.1\n"  # kvctrl accepts a loopback address for another node only if the worker has registered it.
        spread = self._fixture.add_engine_on_two_nodes(f"vllm-{name}-spread", *STAGES, model=model, yaml=yaml, variables=variables)
        single = self._fixture.add_engine(f"vllm-{name}-single", *STAGES, model=model, yaml=yaml, variables=variables)
        logs = self._fixture.log(spread.name), self._fixture.second_node_log(spread), self._fixture.log(single.name)
        expect("ports for lookups on the first node, the second, and the single machine", [log.count(OPENS_PORT) for log in logs], [0, 1, 0])
        return spread, single

    def _check_cache(self, spread: Engine, single: Engine) -> None:
        """Checks a hit, an eviction, and a move in each direction."""
        prompt = self._store(spread, "evicted")
        self._check_load(spread, prompt, HIT)
        self._outputs.turn_over(spread, CPU_CACHE_CHUNKS)
        self._fixture.wait_lookup(prompt, {})
        for cached in 0, HIT:
            self._check_load(spread, prompt, cached)
        for source, destination in (spread, single), (single, spread):
            moved = self._store(source, "moved")
            self._fixture.command(moved, "move", source.name, destination.name, *SLOW)
            self._fixture.wait_lookup(moved, {destination: CPU})
            self._check_load(destination, moved, HIT)

    def _store(self, engine: Engine, name: str) -> Prompt:
        prompt = self._outputs.store(engine, name)
        self._fixture.wait_lookup(prompt, {engine: CPU})
        return prompt

    def _check_load(self, engine: Engine, prompt: Prompt, cached: int) -> None:
        self._outputs.overwrite_blocks(engine)
        self._outputs.check(engine, prompt, cached=cached)

    def _stop(self, *engines: Engine) -> None:
        self._fixture.check_logs("Timeout occurred for rank", "degraded mode", "Double free")
        for engine in engines:
            self._fixture.stop_engine(engine)
