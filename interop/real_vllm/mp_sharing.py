"""Checks that MP servers store the right blocks, and share chunks only as vLLM would share blocks. The model has a sliding window."""

import contextlib
import json
import os
from pathlib import Path

import release
from processes import GaveUp, wait_until
from real_vllm import adapter_reads, odd_requests
from real_vllm.client import call
from real_vllm.launcher import Launcher
from real_vllm.model import BLOCK_TOKENS, ENGINE_CACHE_TOKENS, Model
from real_vllm.mp import A, B
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES
from real_vllm.mp_restarts import turnover_prompts
from real_vllm.outputs import (
    HIT,
    SUFFIX,
    TOLERANCE,
    CheckFailed,
    OutputChecker,
    Prompt,
    difference,
    expect,
    must_fail,
    request,
    reset_prefix_cache,
)
from real_vllm.variants import PLAIN, ModelLink, Variants, negate, tenant

L1_CHUNKS = 128  # so that nothing is evicted


class MPSharingTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._files = Variants(launcher.installation.variants)
        self._outputs = OutputChecker(seed)
        self._link = ModelLink(os.path.join(launcher.run_dir, "model"), self._files.windowed_model)
        self._adapter_link = ModelLink(os.path.join(launcher.run_dir, "adapter"), self._files.adapters["sql"])
        self._tuned = Path(launcher.run_dir, "tuned")
        negate(self._link.original, self._tuned, "model.layers.0.self_attn.v_proj.weight")
        self._fixture = MPFixture(launcher, Model(self._link.path), self._files.engine_flags())
        self._full_attention = Model(launcher.installation.truncated_model)
        self._lmcache_version = release.numbers(launcher.installation.versions["lmcache"])

    def run(self) -> None:
        self._fixture.start(L1_CHUNKS, engines=NODES[:1])
        for scenario in self.slow_stores, self.split_blocks, self.variants, self.sliding_window, self.odd_fields:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        self._fixture.check_kernel(NODES[0])
        repairs = {"adapter_tags": self.variants, "is_cacheable": self.variants}
        if self._lmcache_version >= (0, 6):  # It keeps embeddings and adapters apart itself, but not the versions of an adapter's files.
            repairs = {"adapter_tags": self.retrained_adapter}
        if self._lmcache_version < (0, 5, 7):  # Later releases store a prefix that vLLM has cached only with eager_prefetch.
            repairs["get_store_metadata"] = self.sliding_window
        for repair, scenario in repairs.items():
            with self._fixture.probes[NODES[0]].enabled(f"without-{repair}"):
                must_fail(scenario, f"without the repair {repair}", "wrong output")
        for scenario in self.retrained_adapter, self.adapter_replaced_during_read, self.new_weights, self.restarts:
            print(f"  {scenario.__name__}", flush=True)
            scenario()

    def retrained_adapter(self) -> None:
        tokens = self._outputs.random_tokens(HIT) + SUFFIX
        trained = self._files.adapter("trained", self._adapter_link.path)
        cold = {name: tenant("cold", self._files.adapter(name)).send(A, tokens)[1] for name in self._files.adapters}
        for like, want_cached in ("sql", 0), ("chat", 0), ("chat", HIT), ("sql", HIT):
            self._adapter_link.point_at(self._files.adapters[like])
            call(f"{A.url}/v1/load_lora_adapter", {"lora_name": "trained", "lora_path": self._adapter_link.path, "load_inplace": True})
            cached, output = trained.send(A, tokens)
            if difference(output, cold[like]) > TOLERANCE:
                raise CheckFailed(f"wrong output with the files of the adapter {like}")
            expect(f"cached tokens with the files of the adapter {like}", cached, want_cached)
            self._fixture.wait_index_current()

    def adapter_replaced_during_read(self) -> None:
        adapter_reads.check(self._outputs, A, self._fixture.probes[NODES[0]], self._files, self._adapter_link, self._fixture.wait_index_current)

    def new_weights(self) -> None:
        """The engine gets new weights during a pause, and then its first ones without a pause or a reset. Both keep their chunks."""
        outputs = self._outputs
        old = self._store("old")
        call(f"{A.url}/sleep", {})
        call(f"{A.url}/wake_up", {})
        outputs.check(A, old)
        reset_prefix_cache(A)  # It succeeds once the transfers have ended.
        call(f"{A.url}/pause", {})
        self._link.load(A, str(self._tuned))
        call(f"{A.url}/resume", {})
        self._check_own_chunks(old)
        self._link.load(A, self._link.original)
        expect("cached tokens", outputs.check_while_busy(A, old, shares_blocks=True), HIT)

    def restarts(self) -> None:
        """The server keeps running while its engine restarts with another loader, with a longer context, and with new weights."""
        old = self._store("old")
        self._restart("--load-format", "safetensors", "--safetensors-load-strategy", "eager")
        self._outputs.check(A, old)
        yarn = {"rope_type": "yarn", "rope_theta": 100_000, "factor": 4.0, "original_max_position_embeddings": 8192}
        self._restart("--hf-overrides", json.dumps({"rope_parameters": yarn}))
        self._check_own_chunks(old)
        self._link.point_at(str(self._tuned))
        self._restart()
        self._check_own_chunks(old)

    def _store(self, name: str) -> Prompt:
        prompt = self._outputs.store(A, name)
        self._fixture.wait_index_current()
        return prompt

    def _restart(self, *flags: str) -> None:
        self._fixture.stop_engine(NODES[0])
        self._fixture.launch_engine(NODES[0], self._fixture.model, *flags)
        self._fixture.wait_engine(NODES[0])

    def _check_own_chunks(self, old: Prompt) -> None:
        """Checks that the engine, whose output has changed, first misses the old prompt, and then hits what it has stored itself."""
        new = self._outputs.cold(A, "new", old.tokens)
        expect("whether the output has changed", difference(old.cold_output, new.cold_output) > TOLERANCE, True)
        self._outputs.check(A, new, cached=0)
        self._fixture.wait_index_current()
        self._outputs.check(A, new)

    def variants(self) -> None:
        files = self._files
        tokens = self._outputs.random_tokens(HIT) + SUFFIX
        sql = files.adapter("sql")
        variants = [PLAIN, sql, files.adapter("chat"), tenant("alice"), tenant("alice", sql),
                    files.chat(1), files.chat(2), files.embedded(1)]
        cold = {}
        for i, variant in enumerate(variants):
            isolated = tenant(f"cold-{tokens[0]}-{i}", variant)  # A new tenant cannot hit.
            _, cold[variant] = isolated.send(A, tokens)
        results = []
        for is_repeated in False, True:
            for variant in variants:
                cached, output = variant.send(A, tokens)
                if difference(output, cold[variant]) > TOLERANCE:
                    raise CheckFailed(f"wrong output for {variant.name}, with {cached} cached tokens")
                want = HIT if is_repeated and variant.is_cached else 0
                results.append((variant.name, cached, want))
                self._fixture.wait_index_current()
        for name, cached, want in results:
            expect(f"cached tokens of {name}", cached, want)

    def sliding_window(self) -> None:
        """The server loses a prompt, while vLLM still has its end. Another prompt then restores its beginning."""
        prompt = self._outputs.store(A, "windowed", chunks=4)
        self._fixture.wait_index_current()
        delete = "delete", A.name, "--tenant", "_default", prompt.flag
        wait_until("the prompt is deleted", lambda: self._fixture.kvctrld(*delete).returncode == 0)
        self._outputs.check_while_busy(A, prompt, shares_blocks=True)
        shorter = self._outputs.cold(A, "shorter", prompt.tokens[:HIT + HIT // 2] + SUFFIX)
        for _ in range(2):
            self._fixture.wait_index_current()
            self._outputs.check(A, shorter, cached=None)
        self._outputs.check(A, shorter, cached=shorter.hit)

    def slow_stores(self) -> None:
        self.slow_store()
        with self._fixture.probes[NODES[0]].enabled("without-submit_store_request"):
            must_fail(self.slow_store, "without holding the blocks of stores", "wrong output")

    def slow_store(self) -> None:
        """vLLM must not reuse the blocks that have left the sliding window until the server has copied them."""
        outputs = self._outputs
        tokens = outputs.random_tokens(2 * HIT)
        beginning, others = outputs.cold(A, "shorter", tokens[:HIT] + SUFFIX), turnover_prompts(outputs, A)
        self._fixture.wait_index_current()
        reset_prefix_cache(A)
        with self._fixture.server_switches.enabled("hold-copies"):
            request(A, tokens + SUFFIX)
            for other in others:
                outputs.check_while_busy(A, other)
        self._fixture.wait_index_current()
        outputs.check(A, beginning)

    def odd_fields(self) -> None:
        odd_requests.send_all(self._outputs, A)

    def split_blocks(self) -> None:
        """An engine refuses to start if its blocks are twice as large as those of its attention backend.

        The model has full attention, because with a sliding window vLLM would simply use the smaller size.
        """
        fixture = self._fixture
        node = NODES[1]
        size = 2 * BLOCK_TOKENS

        def start() -> None:
            flags = "--block-size", str(size), "--num-gpu-blocks-override", str(ENGINE_CACHE_TOKENS // size)
            fixture.launch_engine(node, self._full_attention, *flags)
            fixture.wait_engine(node)

        def hit() -> None:
            prompt = self._outputs.store(B, "split")
            self._outputs.overwrite_blocks(B)
            self._outputs.check(B, prompt)

        with fixture.probes[node].enabled("split-blocks"):
            with contextlib.suppress(GaveUp):
                start()
                raise CheckFailed("an engine with split blocks has started")
            reason = f"vLLM splits each block of {size} tokens into blocks of {BLOCK_TOKENS}"
            expect(f"whether the engine has logged {reason!r}", reason in fixture.engine_log(node), True)
            with fixture.probes[node].enabled("without-apply_kv_cache_group_edits"):
                start()
        must_fail(hit, "without the check of split blocks", "wrong output")
