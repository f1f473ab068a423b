"""Checks that a move or a remote store delivers only chunks that an engine can find and read, and that a refusal loses nothing."""

from __future__ import annotations

import json
from pathlib import Path

from real_vllm.client import call
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.outputs import PROMPT_CHUNKS, TOLERANCE, Engine, OutputChecker, difference, eventually, expect
from real_vllm.variants import ModelLink, copy_model, negate

NOT_REFUSED = "whether the move failed"
TEST_PLUGINS = "lmcache_cpu_connector,lmcache_probes,vllm_cpu_kernels,vllm_gpu_defaults"
PIPELINE = "--tensor-parallel-size", "1", "--pipeline-parallel-size", "2"


class MovesTest:
    def __init__(self, launcher: Launcher, fixture: InProcessFixture, outputs: OutputChecker) -> None:
        self._installation = launcher.installation
        self._dir = Path(launcher.run_dir)
        self._fixture = fixture
        self._outputs = outputs

    def run(self) -> None:
        for scenario in self.hash_seed, self.unmodified_engine, self.hub_revisions, self.pipeline_stages:
            print(f"  {scenario.__name__}", flush=True)
            scenario()

    def hash_seed(self) -> None:
        fixture = self._fixture
        other = fixture.add_engine("vllm-seed", variables={"PYTHONHASHSEED": "123"})
        self._check_refusal(fixture.b, other, "PYTHONHASHSEED", "check_description", other)
        fixture.stop_engine(other)

    def unmodified_engine(self) -> None:
        """Moves to and from an engine without the plugin are refused. Its chunks are corrupt, and have other keys."""
        fixture = self._fixture
        other = fixture.add_engine("vllm-unmodified", variables={"VLLM_PLUGINS": TEST_PLUGINS})
        self._check_refusal(fixture.b, other, "has no engine plugin", "is_repaired", fixture.b)
        if fixture.vllm_version < (0, 34):  # Later releases cannot serve a request without the plugin.
            def move_from_it() -> None:
                prompt = self._outputs.store(other, "corrupt")
                fixture.check_refused_move(prompt, other, fixture.b, "the source has no engine plugin")
                self._outputs.check(fixture.b, prompt, cached=0)

            move_from_it()
            fixture.must_fail_without("is_repaired", [fixture.b], move_from_it, NOT_REFUSED)
        fixture.stop_engine(other)

    def hub_revisions(self) -> None:
        """Two commits of a repository have the same weights, but another base for RoPE. Their engines share a remote store."""
        model = self._installation.truncated_model
        cache = self._dir / "hub"
        store = self._dir / "hub-store"
        engines = []
        store.mkdir()
        config = json.loads(Path(model, "config.json").read_text())
        for digit, rope_theta in ("1", 100_000), ("2", 1000):
            commit = digit * 40
            files = {"config.json": json.dumps(config | {"rope_theta": rope_theta}).encode()}
            copy_model(model, cache / "models--test--model" / "snapshots" / commit, files)
            engine = self._fixture.add_engine(
                f"vllm-commit-{digit}", "--revision", commit, model=Model("test/model"),
                variables={"TEST_HUB_CACHE": str(cache)},
                yaml=f"remote_url: fs://localhost:0{store}\nremote_serde: naive\n")
            engines.append(engine)
        source, destination = engines

        def shared_store() -> None:
            want = len(list(store.glob("*.data"))) + PROMPT_CHUNKS
            prompt = self._outputs.store(source, "first commit")
            eventually("whether the chunks are in the remote store", lambda: len(list(store.glob("*.data"))) >= want, True)
            own = self._outputs.cold(destination, "second commit", prompt.tokens)
            expect("whether the commit changes the output", difference(prompt.cold_output, own.cold_output) > TOLERANCE, True)
            self._outputs.check(destination, own, cached=0)

        self._fixture.must_fail_without("make_key_by_hash", engines, shared_store, "wrong output")
        shared_store()
        self._refused_move(source, destination, "other settings")
        for engine in engines:
            self._fixture.stop_engine(engine)

    def pipeline_stages(self) -> None:
        """Equal engines share a store. An update changes only the first stage's weights, on which the second stage's chunks depend too."""
        fixture = self._fixture
        outputs = self._outputs
        link = ModelLink(str(self._dir / "two-rank-model"), self._installation.two_rank_model)
        model = Model(link.path, ranks=2)
        tuned = negate(link.original, self._dir / "negated", "model.layers.0.self_attn.v_proj.weight")
        (store := self._dir / "stages-store").mkdir()
        yaml = f"remote_url: fs://localhost:0{store}\nremote_serde: naive\n"
        first = fixture.add_engine("vllm-stages-1", *PIPELINE, model=model, yaml=yaml)
        second = fixture.add_engine("vllm-stages-2", *PIPELINE, model=model, yaml=yaml)
        tensor_parallel = fixture.add_engine("vllm-tensor-parallel", model=model, yaml=yaml)
        shared = outputs.store(first, "shared")
        eventually("chunks in the remote store", lambda: len(list(store.glob("*.data"))), 2 * PROMPT_CHUNKS)
        outputs.check(second, shared)
        outputs.check(tensor_parallel, shared, cached=0)
        self._refused_move(first, tensor_parallel, "same parallelism")
        fixture.stop_engine(tensor_parallel)

        old = outputs.store(first, "old")
        fixture.wait_lookup(old, {first: CPU})
        fixture.command(old, "move", f"{first.name}/{CPU}", second.name, *SLOW)
        outputs.check(second, old)
        link.load(second, tuned)
        new = outputs.cold(second, "new", old.tokens)
        expect("whether the update changes the output", difference(old.cold_output, new.cold_output) > TOLERANCE, True)
        outputs.check(second, new, cached=0)
        fixture.check_refused_move(new, second, first, "other weights")
        link.load(first, tuned)
        call(f"{first.url}/reset_prefix_cache", {})
        fixture.command(new, "move", f"{second.name}/{CPU}", first.name, *SLOW)
        outputs.check(first, new)
        for engine in first, second:
            fixture.stop_engine(engine)

    def _check_refusal(self, source: Engine, destination: Engine, reason: str, repair: str, repaired: Engine) -> None:
        """Checks that a move is refused, and that it is not while the named repair is off on the repaired engine."""
        def refused_move() -> None:
            self._refused_move(source, destination, reason)

        refused_move()
        self._fixture.must_fail_without(repair, [repaired], refused_move, NOT_REFUSED)

    def _refused_move(self, source: Engine, destination: Engine, reason: str) -> None:
        prompt = self._outputs.store(source, "refused")
        self._fixture.check_refused_move(prompt, source, destination, reason)
        self._outputs.check(source, prompt)
