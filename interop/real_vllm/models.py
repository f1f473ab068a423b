"""Runs an engine for each tested row of the table of supported models, with the settings of that row, and judges its outputs."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import os
from collections.abc import Callable
from pathlib import Path

from processes import GaveUp, wait_until
from real_vllm import models_table
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES, Node
from real_vllm.outputs import (
    HIT,
    PROMPT_CHUNKS,
    SUFFIX,
    TOLERANCE,
    CheckFailed,
    Engine,
    OutputChecker,
    Prompt,
    difference,
    eventually,
    expect,
    must_fail,
    reset_prefix_cache,
)
from real_vllm.verify import MOVED, PASSED, WRONG_PART
from real_vllm.verify_fixture import verify

# The families of models, by their names in the table.
DENSE = "SmolLM2"
WINDOWED = "Gemma 3"
EXPERTS = "Mixtral"
MLA = "DeepSeek V3"
HYBRID = "Qwen3.5"
FAMILIES = DENSE, WINDOWED, EXPERTS, MLA, HYBRID

CACHE_CHUNKS = 72  # enough for the prompts of kvctrld verify
BFLOAT16_TOLERANCE = 0.2  # the limit of kvctrld verify; a logit between 16 and 32 is rounded to a multiple of 0.125
WITHOUT_GROUPS = ["--no-separate-object-groups"]  # the default before LMCache 0.5.8
UNSAFE_SERVER = "Restart the server with --separate-object-groups"


class ModelsTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._outputs = OutputChecker(seed)
        self._dense = Model(launcher.installation.truncated_model, dtype="bfloat16")

    @functools.cached_property
    def _fixture(self) -> InProcessFixture:
        return InProcessFixture(self._launcher, self._dense, yaml=self._yaml(DENSE, self._dense))

    def run(self) -> None:
        for scenario in (self.dense, self.sliding_window, self.experts, self.expert_ranks, self.mla_on_each_rank,
                         self.mla_on_first_rank, self.mla_on_one_rank, self.mla_with_stages, self.hybrid_in_process):
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        print(f"  {self._outputs.summary()}", flush=True)

    def dense(self) -> None:
        self._check_pair(self._fixture.b, self._fixture.a, BFLOAT16_TOLERANCE)

    def sliding_window(self) -> None:
        self._check_pair(*self._start_pair("gemma", WINDOWED, self._model("gemma", values_per_token=128)))

    def experts(self) -> None:
        self._check_pair(*self._start_pair("mixtral", EXPERTS, self._model("mixtral", values_per_token=128)))

    def expert_ranks(self) -> None:
        """Each data-parallel rank hits, but the table says that they cannot exchange prompts."""
        model = dataclasses.replace(self._model("mixtral", values_per_token=128), replicas=2)
        server = self._start("vllm-expert-ranks", EXPERTS, model)
        source, destination = (Engine(f"{server.name}-dp{rank}", server.url, rank) for rank in range(2))
        prompt = self._outputs.store(source, "refused")
        self._fixture.check_refused_move(prompt, source, destination, "divide the weights differently")
        self._outputs.check(source, prompt)
        for cached in 0, HIT:
            self._outputs.check(destination, prompt, cached=cached)
        self._fixture.stop_engine(server)

    def mla_on_each_rank(self) -> None:
        source, destination = self._start_pair("mla", MLA, self._deepseek())
        expect("workers that a pin reaches", self._pinned_ranks(destination), 2)
        self._check_pair(source, destination)

        # With P2P, the second rank of an unrepaired engine could not even start.
        unrepaired = self._start("vllm-mla-unrepaired", MLA, self._deepseek(),
                                 yaml="enable_p2p: false\n", without="include_all_ranks")

        def evictions() -> None:
            self._check_eviction(unrepaired, cached=0)

        must_fail(evictions, "without the repair include_all_ranks", "returned 500")
        self._fixture.stop_engine(unrepaired)

    def mla_on_first_rank(self) -> None:
        """This is LMCache's default, so it needs none of the table's settings."""
        source, destination = self._start_pair("mla-first", None, self._deepseek())
        expect("workers that a pin reaches", self._pinned_ranks(destination), 1)
        self._check_pair(source, destination)

    def mla_on_one_rank(self) -> None:
        """The plugin chooses the table's setting, so an engine without it has the keys of one with it."""
        model = dataclasses.replace(self._deepseek(), ranks=1)
        self._check_pair(self._start("vllm-mla-chosen", None, model), self._start("vllm-mla-set", MLA, model))

    def mla_with_stages(self) -> None:
        """Each stage loads its own layers from a remote store, without the table's settings."""
        store = Path(self._launcher.run_dir, "remote-store")
        store.mkdir()
        engine = self._start("vllm-mla-stages", None, self._deepseek(),
                             "--tensor-parallel-size", "1", "--pipeline-parallel-size", "2",
                             yaml=f"remote_url: fs://localhost:0{store}\nremote_serde: naive\n")
        prompt = self._fixture.cache(self._outputs, engine, self._outputs.store(engine, "remote"))
        eventually("chunks in the remote store", lambda: len(list(store.glob("*.data"))), 2 * PROMPT_CHUNKS)
        self._fixture.kvctrld("clear", engine.name)
        self._fixture.wait_in_memory(engine, prompt, 0)
        self._check_load(engine, prompt, HIT)
        self._fixture.stop_engine(engine)

    def hybrid_in_process(self) -> None:
        """An in-process engine cannot serve a hybrid model, and refuses to start."""
        model = self._model("qwen", values_per_token=128)
        self._fixture.check_refused_start("vllm-hybrid", "Failed to promote local KV cache specs",
                                          model=model, variables={"TEST_FAMILY": "qwen"})

    def run_hybrid(self) -> None:
        """A hybrid model works only if its MP server has the table's flag. The first server has it, the second not."""
        self._launcher.env["TEST_FAMILY"] = "qwen"
        model = self._model("qwen", values_per_token=128)
        server_flags = {NODES[0]: models_table.row_of(HYBRID).settings, NODES[1]: WITHOUT_GROUPS}
        fixture = MPFixture(self._launcher, model, server_flags=server_flags)
        fixture.start(CACHE_CHUNKS, engines=[])
        safe, unsafe = NODES
        with_flag, without_flag = (Engine(node.server_id, node.engine_url) for node in NODES)
        with contextlib.suppress(GaveUp):
            fixture.launch_engine(unsafe, model)
            fixture.wait_engine(unsafe)
            raise CheckFailed("a hybrid model has started with an unsafe server")
        expect("whether the engine has named the flag", UNSAFE_SERVER in fixture.engine_log(unsafe), True)

        def hits_without_flag() -> None:
            self._check_hits(without_flag, lambda _: fixture.wait_index_current(), has_states=True)

        # The server without the flag goes first. Once the other one has stored recurrent states under keys of their
        # own, lookups consider chunks without such keys incomplete.
        with fixture.probes[unsafe].enabled("without-probe_server"):
            fixture.launch_engine(unsafe, model)
            fixture.wait_engine(unsafe)
            must_fail(hits_without_flag, "without the test of the server", "wrong output for the branching prompt")
            verify(fixture.kvctrld, without_flag).expect(WRONG_PART)
        fixture.stop_engine(unsafe)
        fixture.launch_engine(safe, model)
        fixture.wait_engine(safe)
        self._check_hits(with_flag, lambda _: fixture.wait_index_current(), has_states=True)
        self._check_eviction(with_flag, cached=HIT)  # from the server's disk
        verify(fixture.kvctrld, with_flag).expect(PASSED, details=("for a hybrid model",))
        self._check_loss_of_flag(fixture, server_flags)

        fixture.stop_engine(safe)
        fixture.launch_engine(safe, dataclasses.replace(model, ranks=2))
        fixture.wait_engine(safe)
        self._check_hits(with_flag, lambda _: reset_prefix_cache(with_flag), has_states=True)
        print(f"  {self._outputs.summary()}", flush=True)

    def _check_loss_of_flag(self, fixture: MPFixture, server_flags: dict[Node, list[str]]) -> None:
        """A running engine bypasses a server that has restarted without the flag, and returns once it has the flag again."""
        node = NODES[0]
        engine = Engine(node.server_id, node.engine_url)
        flags, server_flags[node] = server_flags[node], WITHOUT_GROUPS
        fixture.kill_servers([node])
        fixture.start_servers([node], CACHE_CHUNKS)
        wait_until("the engine leaves the server", lambda: UNSAFE_SERVER in fixture.engine_log(node), 120)
        whole = self._outputs.store(engine, "whole")
        self._outputs.check(engine, whole, self._outputs.cold(engine, "branching", whole.tokens[:CHUNK_TOKENS] + SUFFIX), cached=0)
        server_flags[node] = flags
        fixture.restart_servers([node], CACHE_CHUNKS)
        # Without an agent, the index lacks the disk of a restarted server. A reset succeeds once the stores have ended.
        self._check_hits(engine, lambda _: reset_prefix_cache(engine), has_states=True)

    def _check_pair(self, source: Engine, destination: Engine, tolerance: float = TOLERANCE) -> None:
        """Checks hits, evictions, a move and kvctrld verify, and stops both engines. The source has no disk."""
        fixture = self._fixture
        self._check_hits(source, lambda prompt: fixture.wait_in_memory(source, prompt, HIT), tolerance)
        self._check_eviction(source, 0, tolerance)
        moved = dataclasses.replace(self._outputs.store(source, "moved"), tolerance=tolerance)
        fixture.wait_lookup(moved, {source: CPU})
        fixture.command(moved, "move", f"{source.name}/{CPU}", destination.name, *SLOW)
        fixture.wait_lookup(moved, {destination: CPU})
        self._check_load(destination, moved, HIT)
        # In a model of two layers, one logit that bfloat16 rounds the other way changes the output half as much as a wrong cache.
        # vLLM's own cache does that too, to about one prompt in a hundred. kvctrld verify then asks to be run again.
        for _ in range(3 if tolerance == BFLOAT16_TOLERANCE else 1):
            verification = verify(fixture.cluster.cli, source, destination)
            if not verification.mentions("but only for a few of"):
                break
        verification.expect(MOVED, MOVED)
        fixture.check_logs("degraded mode", "Double free")
        for engine in source, destination:
            fixture.stop_engine(engine)

    def _check_hits(self, engine: Engine, wait_stored: Callable[[Prompt], None], tolerance: float = TOLERANCE,
                    has_states: bool = False) -> None:
        """Stores a prompt of two chunks, and then sends it again, with a third chunk, and with only its first chunk.

        The last of these misses if the model has recurrent states, because no state was saved after the first chunk.
        """
        def cold(name: str, tokens: list[int]) -> Prompt:
            return dataclasses.replace(self._outputs.cold(engine, name, tokens + SUFFIX), tolerance=tolerance)

        first = self._outputs.random_tokens(CHUNK_TOKENS)
        second = self._outputs.random_tokens(CHUNK_TOKENS)
        other = self._outputs.random_tokens(CHUNK_TOKENS)
        whole = cold("whole", first + second)
        longer = cold("longer", first + second + other)
        branching = cold("branching", first)
        unrelated = cold("unrelated", other)
        change = difference(unrelated.cold_output, branching.cold_output)
        expect("whether a wrong chunk would exceed the tolerance", change > tolerance, True)
        self._outputs.check(engine, whole, cached=0)
        wait_stored(whole)
        self._check_load(engine, whole, HIT)
        self._check_load(engine, longer, HIT)
        self._check_load(engine, branching, 0 if has_states else CHUNK_TOKENS)

    def _check_eviction(self, engine: Engine, cached: int, tolerance: float = TOLERANCE) -> None:
        """Fills the cache with other prompts, and checks that a prompt survives if it is used in between.

        An unused prompt is evicted from memory, and its next request must have the given number of cached tokens.
        """
        popular = dataclasses.replace(self._outputs.store(engine, "popular"), tolerance=tolerance)
        evicted = dataclasses.replace(self._outputs.store(engine, "evicted"), tolerance=tolerance)
        for _ in range(3):
            self._outputs.turn_over(engine, CACHE_CHUNKS // 3)
            self._outputs.check(engine, popular)
        self._check_load(engine, evicted, cached)
        self._check_load(engine, evicted, HIT)

    def _check_load(self, engine: Engine, prompt: Prompt, cached: int) -> None:
        self._outputs.overwrite_blocks(engine)
        self._outputs.check(engine, prompt, cached=cached)

    def _pinned_ranks(self, engine: Engine) -> int:
        prompt = self._fixture.cache(self._outputs, engine, self._outputs.store(engine, "pinned"))
        response = self._fixture.command(prompt, "pin", engine.name)
        event = self._fixture.kvctrld("events", response["event_id"])
        return len(event["workers"])

    def _start_pair(self, name: str, family: str | None, model: Model) -> tuple[Engine, Engine]:
        return self._start(f"vllm-{name}-1", family, model), self._start(f"vllm-{name}-2", family, model)

    def _start(self, name: str, family: str | None, model: Model, *flags: str, yaml: str = "",
               without: str | None = None) -> Engine:
        yaml = self._yaml(family, model) + yaml
        variables = {"TEST_FAMILY": os.path.basename(model.path)}
        return self._fixture.add_engine(name, *flags, model=model, yaml=yaml, without=without, variables=variables)

    @staticmethod
    def _yaml(family: str | None, model: Model) -> str:
        settings = models_table.row_of(family).settings if family else []
        return "".join(f"{line}\n" for line in (f"max_local_cpu_size: {model.gib(CACHE_CHUNKS)}", *settings))

    def _deepseek(self) -> Model:
        return dataclasses.replace(self._model("deepseek", values_per_token=576), ranks=2, block_tokens=16)

    def _model(self, directory: str, values_per_token: int) -> Model:
        return Model(os.path.join(self._launcher.installation.families, directory), values_per_token=values_per_token)
