"""Runs in-process engines with the models, settings and request fields that LMCache does not expect."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import os
from collections.abc import Callable
from functools import partial

from processes import GaveUp
from real_vllm import odd_requests
from real_vllm.client import call, metric_sum
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import BLOCK_TOKENS, ENGINE_CACHE_TOKENS, Model
from real_vllm.outputs import HIT, SUFFIX, TOLERANCE, Engine, OutputChecker, eventually, expect, must_fail
from real_vllm.prefill_decode import PrefillDecodeTest
from real_vllm.variants import Variants

FATAL_ERROR = "EngineCore encountered a fatal error"


class SetupsTest:
    """Engines of several models share one cluster."""

    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._files = Variants(launcher.installation.variants)
        self._outputs = OutputChecker(seed)
        self._link = os.path.join(launcher.run_dir, "model")
        os.symlink(launcher.installation.truncated_model, self._link)
        self._model = Model(self._link)
        self._fixture = InProcessFixture(launcher, self._model)

    def run(self) -> None:
        for scenario in (self.odd_fields, self.prefill_decode, self.unloaded_hit, self.other_models, self.sliding_window,
                         self.mean_pooling, self.data_parallel, self.draft_model):
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        self._fixture.check_logs("Double free")
        # Each of these breaks its engine.
        self._crashes_without("add_request", self._fixture.a, partial(odd_requests.send_odd_fields, self._outputs))
        self._crashes_without("request_finished", self._fixture.b, odd_requests.abort_before_first_token, "IndexError")
        self._crashes_without("track_mock_requests", self._windowed, odd_requests.choose_request_id)
        self._crashes_without("is_cacheable", self._pooling, self._embed_twice)

    def odd_fields(self) -> None:
        engine = self._fixture.b
        odd_requests.send_all(self._outputs, engine)
        self._outputs.check(engine, self._outputs.store(engine, "ordinary"))

    def prefill_decode(self) -> None:
        PrefillDecodeTest(self._fixture, self._outputs).run()

    def unloaded_hit(self) -> None:
        """A preempted request resumes without its hit, which is too short. Only the V1 model runner crashed, which vLLM 0.34 has removed."""
        has_v1_runner = self._fixture.vllm_version < (0, 34)
        engine = self._fixture.add_engine("vllm-long-hits", "--no-enable-prefix-caching", yaml=f"min_retrieve_tokens: {4 * HIT}\n",
                                          has_gpu_defaults=not has_v1_runner, variables={"VLLM_USE_V2_MODEL_RUNNER": str(int(not has_v1_runner))})
        # Both prompts fit in vLLM's cache, but their outputs do not.
        length = ENGINE_CACHE_TOKENS // 2 - BLOCK_TOKENS - 4
        prompts = [self._outputs.cold(engine, "preempted", self._outputs.random_tokens(length), output_tokens=12) for _ in range(2)]
        self._outputs.check_together(engine, *prompts)
        expect("whether a request was preempted", metric_sum(engine.url, "vllm:num_preemptions_total") > 0, True)
        if has_v1_runner:
            self._crashes_without("describe_resumed_requests", engine, lambda _: self._outputs.check_together(engine, *prompts),
                                  "has num_computed_tokens 0")
        self._fixture.stop_engine(engine)

    def other_models(self) -> None:
        """A move to another path, or to other weights under the same path, fails and loses nothing."""
        fixture = self._fixture
        source = self._fixture.b
        self._windowed = fixture.add_engine("vllm-windowed", model=Model(self._files.windowed_model))
        os.remove(self._link)
        os.symlink(self._files.tuned_model, self._link)
        tuned = fixture.add_engine("vllm-tuned", "--no-enable-prefix-caching")
        # An engine without vLLM's own prefix cache must still use LMCache.
        self._outputs.check(tuned, self._outputs.store(tuned, "LMCache-only"))

        def refused_move(destination: Engine, reason: str) -> None:
            prompt = fixture.cache(self._outputs, source, self._outputs.store(source, "refused"))
            fixture.check_refused_move(prompt, source, destination, reason)
            self._outputs.check(source, prompt)

        def moves() -> None:
            refused_move(self._windowed, f"it runs {self._files.windowed_model}")
            refused_move(tuned, "other weights")

        moves()
        for engine, repair in (self._windowed, "check_move"), (tuned, "differs_from"):
            with fixture.probes[engine].enabled(f"without-{repair}"):
                must_fail(moves, f"without the repair {repair}", "whether the move failed")
        fixture.stop_engine(tuned)

    def sliding_window(self) -> None:
        engine = self._windowed

        def store_after_clear() -> None:
            """vLLM still has the end of the prompt, but has dropped the blocks before its window."""
            prompt = self._outputs.store(engine, "windowed", chunks=4)
            beginning = self._outputs.cold(engine, "shorter", prompt.tokens[:HIT] + SUFFIX)
            self._fixture.cache(self._outputs, engine, prompt)
            self._outputs.check(engine, beginning)
            self._outputs.check(engine, prompt, cached=prompt.hit)
            self._fixture.kvctrld("clear", engine.name)
            self._outputs.check_while_busy(engine, prompt, shares_blocks=True)
            self._outputs.check(engine, beginning, prompt, cached=None)

        store_after_clear()
        with self._fixture.probes[engine].enabled("without-_stores_dropped_blocks"):
            must_fail(store_after_clear, "without the check of dropped blocks", "wrong output")

    def mean_pooling(self) -> None:
        pooler = json.dumps({"pooling_type": "MEAN"})
        flags = "--runner", "pooling", "--convert", "embed", "--pooler-config", pooler
        self._pooling = self._fixture.add_engine("vllm-pooling", *flags, has_gpu_defaults=False)
        self._embed_twice(self._pooling)

    def data_parallel(self) -> None:
        """Both ranks cache, keep their own files, and exchange prompts."""
        fixture = self._fixture
        model = dataclasses.replace(self._model, replicas=2)

        def both_ranks_hit(engine: Engine) -> None:
            destination, source = (Engine(f"{engine.name}-dp{rank}", engine.url, rank) for rank in range(2))
            for rank in destination, source:
                prompt = self._outputs.store(rank, "data-parallel")
                self._outputs.check(rank, prompt)
            fixture.wait_lookup(prompt, {source: CPU})
            self._outputs.check(destination, prompt, cached=0)
            eventually("directories with files", lambda: len({path.parent for path in fixture.probes[engine].disk_files()}), 2)
            prompt = fixture.cache(self._outputs, source, self._outputs.store(source, "moved"))
            fixture.command(prompt, "move", f"{source.name}/{CPU}", destination.name, *SLOW)
            self._outputs.check(destination, prompt)

        engine = fixture.add_engine("vllm-dp", model=model, disk=True)
        both_ranks_hit(engine)
        fixture.stop_engine(engine)

        fixture.check_refused_start("vllm-unrepaired", "Address already in use", model=model, disk=True, without="apply_extra_config")
        print("  without the repair apply_extra_config, the ranks need the same port, and the engine does not start", flush=True)

    def draft_model(self) -> None:
        """An engine with a draft model refuses to start, because LMCache does not expect that model's layers."""
        config = {"method": "draft_model", "model": self._files.tuned_model, "num_speculative_tokens": 2}
        flags = "--speculative-config", json.dumps(config)
        self._fixture.check_refused_start("vllm-draft", "it expects 2 layers, but vLLM has caches for 4", *flags)
        engine = self._fixture.add_engine("vllm-unchecked", *flags, without="check", variables={"KVCTRL_SELF_TEST": "0"})
        with contextlib.suppress(GaveUp, OSError):
            self._outputs.store(engine, "drafted")
        self._fixture.wait_log(engine.name, "could not broadcast input array")
        print("  without the check of layers, it starts and crashes at the first store, as it should", flush=True)

    def _embed_twice(self, engine: Engine) -> None:
        tokens = self._outputs.random_tokens(HIT) + SUFFIX
        first = call(f"{engine.url}/v1/embeddings", {"input": tokens})["data"][0]["embedding"]
        second = call(f"{engine.url}/v1/embeddings", {"input": tokens})["data"][0]["embedding"]
        change = max(abs(a - b) for a, b in zip(first, second))
        expect("whether a repeated text has the same embedding", change <= TOLERANCE, True)

    def _crashes_without(self, repair: str, engine: Engine, scenario: Callable[[Engine], None], error: str = FATAL_ERROR) -> None:
        with self._fixture.probes[engine].enabled(f"without-{repair}"):
            with contextlib.suppress(GaveUp, OSError):
                scenario(engine)
            self._fixture.wait_log(engine.name, error)
        print(f"  without the repair {repair}, {engine.name} logs {error!r}, as it should", flush=True)
