"""Judges the plugin's repair of LMCache's copies by the model's output, and checks that its self-test stops broken engines."""

from __future__ import annotations

import os

from processes import wait_until
from real_vllm.in_process_fixture import CPU, DISK, SLOW, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import BLOCK_TOKENS, Model
from real_vllm.outputs import LOSSY_TOLERANCE, Engine, OutputChecker, Prompt, expect, must_fail, request, reset_prefix_cache


class CopiesTest:
    """Engines a and b have the default layout of GPUs. A third has that of Blackwell GPUs, and a remote store."""

    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._fixture = InProcessFixture(launcher, Model(launcher.installation.truncated_model))
        self._outputs = OutputChecker(seed)
        self._store_dir = os.path.join(launcher.run_dir, "store")
        self._a, self._b = self._fixture.a, self._fixture.b
        self._head_major = self._fixture.add_engine("vllm-head-major", variables={"VLLM_KV_CACHE_LAYOUT": "LBHNC"},
                                                    yaml=f"remote_url: fs://localhost:0{self._store_dir}\n")
        for engine, layout in (self._a, "LBNHC"), (self._b, "LBNHC"), (self._head_major, "LBHNC"):
            self._expect_log(engine.name, f"Using {layout} KV cache layout")

    def run(self) -> None:
        self._outputs.check_sensitivity(self._a)
        for scenario in (self.hit, self.load_from_disk, self.move_between_layouts, self.compression, self.remote_store,
                         self.small_cache, self.refusals):
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        print(f"  {self._outputs.summary()}", flush=True)
        with self._fixture.probes[self._b].enabled("without-transfer"):
            must_fail(self.hit, "without the repair of the copies", "wrong output")

    def hit(self) -> None:
        self._check_load(self._b, self._store(self._b, "hit"))

    def load_from_disk(self) -> None:
        prompt = self._store(self._a, "disk")
        self._fixture.kvctrld("clear", self._a.name)
        self._fixture.wait_lookup(prompt, {self._a: DISK})
        self._check_load(self._a, prompt)

    def move_between_layouts(self) -> None:
        for source, destination in (self._b, self._head_major), (self._head_major, self._b):
            prompt = self._store(source, "moved")
            self._fixture.command(prompt, "move", f"{source.name}/{CPU}", destination.name, *SLOW)
            self._check_load(destination, prompt)

    def compression(self) -> None:
        """The output is close to the cold run's, and equals the one that CacheGen's rounding alone causes."""
        prompt = self._store(self._b, "decompressed")
        prompt.tolerance = LOSSY_TOLERANCE
        reset_prefix_cache(self._b)
        with self._fixture.probes[self._b].enabled("round-loads"):
            _, output = request(self._b, prompt.tokens)
        for command in "compress", "decompress":
            self._fixture.command(prompt, command, self._b.name, *SLOW)
        self._check_load(self._b, prompt)
        self._outputs.check(self._b, Prompt("rounded", prompt.tokens, output))

    def remote_store(self) -> None:
        """The engine loads its own chunks from the store, but not those that it has written as an unrepaired engine."""
        engine = self._head_major
        switches = self._fixture.probes[self._head_major]
        self._check_load(engine, self._store_remotely("remote"))
        with switches.enabled("without-transfer"), switches.enabled("without-make_key_by_hash"):
            corrupt = self._store_remotely("corrupt")

        def misses_corrupt_chunks() -> None:
            self._outputs.check(engine, corrupt, cached=0)

        with switches.enabled("without-make_key_by_hash"):
            must_fail(misses_corrupt_chunks, "with LMCache's own keys", "wrong output")
        misses_corrupt_chunks()

    def small_cache(self) -> None:
        """The cache has less room than one chunk."""
        engine = self._fixture.add_engine("vllm-small", "--num-gpu-blocks-override", "3", "--max-model-len", str(2 * BLOCK_TOKENS))
        request(engine, self._outputs.random_tokens(BLOCK_TOKENS))
        self._fixture.stop_engine(engine)

    def refusals(self) -> None:
        self._fixture.check_refused_start("vllm-unrepaired", "a test of its copies has failed", without="transfer")
        self._fixture.check_refused_start("vllm-fallback", "a test of its copies has failed", without="kernel")
        self._fixture.check_refused_start("vllm-layerwise", "Remove use_layerwise", yaml="use_layerwise: true\n")
        self._fixture.check_refused_start("vllm-v3", "Remove use_gpu_connector_v3", yaml="use_gpu_connector_v3: true\n")

    def _store(self, engine: Engine, name: str) -> Prompt:
        prompt = self._outputs.store(engine, name)
        self._fixture.wait_in_memory(engine, prompt, prompt.hit)
        return prompt

    def _store_remotely(self, name: str) -> Prompt:
        """Returns a prompt that is only in the remote store."""
        def files() -> int:
            return sum(file.endswith(".data") for file in os.listdir(self._store_dir))

        before = files()
        prompt = self._store(self._head_major, name)
        wait_until("the chunks reach the remote store", lambda: files() >= before + 2)
        self._fixture.kvctrld("clear", self._head_major.name)
        self._fixture.wait_in_memory(self._head_major, prompt, 0)
        return prompt

    def _check_load(self, engine: Engine, prompt: Prompt) -> None:
        self._outputs.overwrite_blocks(engine)
        self._outputs.check(engine, prompt)

    def _expect_log(self, name: str, text: str) -> None:
        expect(f"whether {name} has logged {text!r}", text in self._fixture.log(name), True)
