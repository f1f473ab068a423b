"""Checks that in-process engines share chunks exactly as vLLM would share blocks, whatever happens to their caches or weights."""

from __future__ import annotations

import contextlib
import itertools
import os
import random
from collections import Counter
from collections.abc import Callable, Iterator

from real_vllm.client import ServerError, call
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import HIT, SUFFIX, TOLERANCE, CheckFailed, Engine, Output, OutputChecker, difference, eventually, expect, must_fail
from real_vllm.variants import PLAIN, Variant, Variants, tagged, tenant

STEPS = 60
ACTIONS = {"request": 16, "move": 4, "clear": 1, "evict": 1, "reset": 1}  # with their weights


class SharingTest:
    """Both engines load their model through a symbolic link, so that they can reload other weights from the same path."""

    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._files, self._rng, self._outputs = Variants(launcher.installation.variants), random.Random(seed), OutputChecker(seed)
        self._original, self._link = launcher.installation.truncated_model, os.path.join(launcher.run_dir, "model")
        self._store = os.path.join(launcher.run_dir, "remote-store")
        self._point_link_at(self._original)
        self._fixture = InProcessFixture(launcher, Model(self._link), flags=["--served-model-name", SERVED_MODEL, *self._files.engine_flags()])
        self._a, self._b = self._fixture.a, self._fixture.b
        self._tokens: list[int] = []
        self._cold: dict[Variant, Output] = {}
        self._in_memory: dict[Engine, set[Variant]] = {self._a: set(), self._b: set()}
        self._on_disk: set[Variant] = set()  # of engine a
        self._counts: Counter[str] = Counter()

    def run(self) -> None:
        for scenario in (self.random_requests, self.forged_adapter_tag, self.adapter_with_new_path, self.weights_then_reset,
                         self.reset_then_weights, self.rollout):
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        self._fixture.check_logs("degraded mode", "Double free")
        self._fixture.check_cluster()

        sql = self._files.adapter("sql")
        self._without("adapter_tags", self._pair(PLAIN, sql), "wrong output")
        self._without("mask_of", self._pair(tenant("alice"), tenant("bob")), "cached tokens")
        self._without("mask_of", self._pair(tagged("x"), tagged("y")), "cached tokens")
        self._without("is_cacheable", self._pair(self._files.chat(1), self._files.chat(2)), "wrong output")
        self._without("reset_prefix_cache", self.weights_then_reset, "wrong output")
        self._without("verify_weights", self.reset_then_weights, "wrong output")
        self._without("differs_from", self.rollout, "whether the move failed")
        print("  remote_store", flush=True)
        self.remote_store()

    def random_requests(self) -> None:
        """Predicts every hit and miss of requests that have the same tokens."""
        files, sql = self._files, self._files.adapter("sql")
        distinct = [PLAIN, sql, files.adapter("chat"), files.embedded(1), files.embedded(2), files.chat(1), files.chat(2)]
        variants = [*distinct, tenant("alice"), tenant("bob"), tenant("alice", sql), tagged("x"), tagged(7),
                    Variant("prompt_logprobs", {"prompt_logprobs": 0, "cache_salt": "reader"}, is_cached=False)]
        self._new_prompt(*variants)
        for first, second in itertools.combinations(distinct, 2):
            expect(f"whether {first.name} and {second.name} have different outputs", self._differs(first, self._cold[second]), True)
        for variant in *variants, *variants:
            self._request(self._a, variant)
        actions = [*ACTIONS, *self._rng.choices(list(ACTIONS), list(ACTIONS.values()), k=STEPS)]
        self._rng.shuffle(actions)
        for action in actions:
            engine = self._rng.choice([self._a, self._b])
            if action == "request":
                self._request(engine, self._rng.choice(variants))
            else:
                {"move": self._move_any, "clear": self._clear, "evict": self._evict, "reset": self._reset}[action](engine)
        for engine, variant in itertools.product((self._a, self._b), variants):
            self._request(engine, variant)
        print(f"    {', '.join(f'{name}: {count}' for name, count in sorted(self._counts.items()))}", flush=True)

    def forged_adapter_tag(self) -> None:
        """The adapter comes from vLLM, whatever the client's tags say."""
        self._new_prompt(PLAIN)
        self._request(self._b, PLAIN)
        self._request(self._b, Variant(PLAIN.name, {"kv_transfer_params": {"lmcache.tag.lora": "0" * 32}}))

    def adapter_with_new_path(self) -> None:
        chat, before = self._files.adapter("chat"), self._files.adapter("sql")
        after = Variant("adapter sql from a new path", before.fields, self._files.adapter("sql", self._files.adapters["chat"]).flags)
        self._new_prompt(before, chat)
        self._cold[after] = self._cold[chat]
        self._request(self._b, before)
        for path, variant in (self._files.adapters["chat"], after), (self._files.adapters["sql"], before):
            call(f"{self._b.url}/v1/load_lora_adapter", {"lora_name": "sql", "lora_path": path, "load_inplace": True})
            self._request(self._b, variant)
            self._request(self._b, variant)

    def weights_then_reset(self) -> None:
        """The reset removes a pinned prompt from memory and disk."""
        self._new_prompt(PLAIN)
        with self._tuned(self._a):
            PLAIN.send(self._a, self._tokens)
            self._wait_indexed(self._a, PLAIN, True)
            self._fixture.kvctrld("pin", self._a.name, self._tokens_flag())
        self._request(self._a, PLAIN)
        self._request(self._a, PLAIN)

    def reset_then_weights(self) -> None:
        """A paused engine gets a prompt of its old weights just before it gets new ones."""
        self._new_prompt(PLAIN)
        with self._tuned(self._a, self._b):
            PLAIN.send(self._a, self._tokens)
            self._wait_indexed(self._a, PLAIN, True)
            call(f"{self._b.url}/pause", {})
            self._fixture.kvctrld("move", self._a.name, self._b.name, self._tokens_flag(), *SLOW)
            self._load(self._b, self._original)
            call(f"{self._b.url}/resume", {})
            with contextlib.suppress(ServerError):  # Its lookup precedes the step that notices the new weights.
                self._request(self._b, PLAIN)
            expect("whether the output is wrong after a retry", self._differs(PLAIN, PLAIN.send(self._b, self._tokens)[1]), False)

    def rollout(self) -> None:
        """Two engines exchange prompts only while they have the same weights in memory."""
        self._new_prompt(PLAIN)
        self._request(self._b, PLAIN)
        with self._tuned(self._b):
            PLAIN.send(self._b, self._tokens)
            self._wait_indexed(self._b, PLAIN, True)
            self._check_refused_move(self._b, self._a, "other weights")
            self._request(self._a, PLAIN)
        self._move(self._a, PLAIN, copy=True)
        self._request(self._b, PLAIN)

    def remote_store(self) -> None:
        """An engine can sleep although it cannot empty its remote store, which it uses only until its weights change."""
        def sleep() -> None:
            call(f"{engine.url}/sleep", {})
            call(f"{engine.url}/wake_up", {})

        def check(cached: int, cold: Output) -> None:
            tokens, output = PLAIN.send(engine, self._tokens)
            expect("whether the output is wrong", difference(output, cold) > TOLERANCE, False)
            expect("cached tokens", tokens, cached)

        def stored_chunks() -> int:
            return sum(name.endswith(".data") for name in os.listdir(self._store))

        def new_weights() -> None:
            sleep()
            self._load(engine, self._files.tuned_model)
            with contextlib.suppress(ServerError):  # Its lookup precedes the step that notices the new weights.
                expect("whether the output is wrong", difference(PLAIN.send(engine, self._tokens, store=False)[1], tuned) > TOLERANCE, False)
            check(0, tuned)

        self._new_prompt(PLAIN)
        with self._tuned(self._b):
            tuned = PLAIN.send(self._b, self._tokens, store=False)[1]
        os.mkdir(self._store)
        engine = self._fixture.add_engine("vllm-remote", "--served-model-name", SERVED_MODEL,
                                          yaml=f"remote_url: fs://localhost:0{self._store}\nremote_serde: naive\n")
        check(0, self._cold[PLAIN])
        eventually("chunks in the remote store", stored_chunks, HIT // CHUNK_TOKENS)
        expect("result of a reset", call(f"{engine.url}/reset_prefix_cache?reset_external=true", {})["success"], False)
        sleep()
        self._wait_indexed(engine, PLAIN, False)
        check(HIT, self._cold[PLAIN])

        with self._fixture.probes[engine].enabled("without-abandon_shared_stores"):
            must_fail(new_weights, "without the repair abandon_shared_stores", "output is wrong")
            self._load(engine, self._original)
            call(f"{engine.url}/reset_prefix_cache?reset_external=true", {})
        new_weights()
        self._wait_indexed(engine, PLAIN, True)
        check(HIT, tuned)
        PLAIN.send(engine, self._outputs.random_tokens(HIT) + SUFFIX)
        sleep()
        check(0, tuned)
        expect("chunks in the remote store after the update", stored_chunks(), HIT // CHUNK_TOKENS)

    def _check_refused_move(self, source: Engine, destination: Engine, reason: str) -> None:
        result = self._fixture.cluster.cli("move", source.name, destination.name, self._tokens_flag(), *SLOW)
        expect(f"whether the move failed because of {reason!r}, in {result.stdout + result.stderr!r}", reason in result.stderr, True)
        expect("cached tokens on the source", PLAIN.send(source, self._tokens)[0], HIT)
        expect("engines with the prompt", set(self._lookup(PLAIN)), {source.name})

    def _pair(self, first: Variant, second: Variant) -> Callable[[], None]:
        def second_request() -> None:
            self._new_prompt(first, second)
            first.send(self._b, self._tokens)
            self._request(self._b, second)

        return second_request

    def _without(self, repair: str, scenario: Callable[[], None], want: str) -> None:
        with self._fixture.probes[self._a].enabled(f"without-{repair}"), self._fixture.probes[self._b].enabled(f"without-{repair}"):
            must_fail(scenario, f"without the repair {repair}", want)

    def _new_prompt(self, *variants: Variant) -> None:
        self._tokens = self._outputs.random_tokens(HIT) + SUFFIX
        for engine in self._a, self._b:
            self._reset(engine)
        self._cold = {variant: variant.send(self._b, self._tokens, store=False)[1] for variant in variants}

    def _request(self, engine: Engine, variant: Variant) -> None:
        is_hit = variant in self._in_memory[engine] or (engine == self._a and variant in self._on_disk)
        cached, output = variant.send(engine, self._tokens)
        if self._differs(variant, output):
            raise CheckFailed(f"wrong output for {variant.name} on {engine.name}, with {cached} cached tokens")
        expect(f"cached tokens of {variant.name} on {engine.name}", cached, HIT if is_hit else 0)
        self._counts["hits" if is_hit else "misses"] += 1
        if variant.is_cached:
            self._in_memory[engine].add(variant)
            self._wait_indexed(engine, variant, True)
            if engine == self._a and not is_hit:
                self._on_disk.add(variant)

    def _differs(self, variant: Variant, output: Output) -> bool:
        return difference(output, self._cold[variant]) > TOLERANCE

    def _move_any(self, source: Engine) -> None:
        if candidates := sorted(self._in_memory[source], key=lambda variant: variant.name):
            self._move(source, self._rng.choice(candidates), copy=self._rng.random() < 0.5)

    def _move(self, source: Engine, variant: Variant, copy: bool) -> None:
        destination = self._b if source == self._a else self._a
        flags = f"--copy={copy}", self._tokens_flag(), *variant.flags, *SLOW
        response = self._fixture.kvctrld("move", f"{source.name}/{CPU}", destination.name, *flags)
        expect(f"moved tokens of {variant.name}", response["num_tokens"], HIT)
        self._in_memory[destination].add(variant)
        if not copy:
            self._in_memory[source].remove(variant)
        self._check_index("moves")

    def _clear(self, engine: Engine) -> None:
        self._fixture.cluster.cli("clear", engine.name)  # It fails if the cache is empty.
        self._in_memory[engine].clear()
        self._check_index("clears")

    def _evict(self, engine: Engine) -> None:
        self._outputs.turn_over(engine, CPU_CACHE_CHUNKS)
        self._in_memory[engine].clear()
        self._check_index("evictions")

    def _reset(self, engine: Engine) -> None:
        eventually(f"result of a reset of {engine.name}", lambda: call(f"{engine.url}/reset_prefix_cache?reset_external=true", {})["success"], True)
        self._in_memory[engine].clear()
        if engine == self._a:
            self._on_disk.clear()
        self._counts["resets"] += 1

    def _check_index(self, action: str) -> None:
        self._counts[action] += 1
        for variant in self._cold:
            if variant.is_cached:
                for engine, held in self._in_memory.items():
                    self._wait_indexed(engine, variant, variant in held)

    def _wait_indexed(self, engine: Engine, variant: Variant, want: bool) -> None:
        eventually(f"whether a lookup finds {variant.name} in the memory of {engine.name}",
                   lambda: self._lookup(variant).get(engine.name) == [CPU, HIT], want)

    def _lookup(self, variant: Variant) -> dict[str, list[object]]:
        return self._fixture.lookup(self._tokens_flag(), *variant.flags)

    def _tokens_flag(self) -> str:
        return "--tokens=" + ",".join(map(str, self._tokens))

    @contextlib.contextmanager
    def _tuned(self, *engines: Engine) -> Iterator[None]:
        """Replaces the weights in memory until the block ends, and resets the cache after each change."""
        try:
            for engine in engines:
                self._load(engine, self._files.tuned_model)
                self._reset(engine)
            yield
        finally:
            for engine in engines:
                self._load(engine, self._original)
                self._reset(engine)

    def _load(self, engine: Engine, model: str) -> None:
        self._point_link_at(model)
        call(f"{engine.url}/collective_rpc", {"method": "reload_weights"})
        self._point_link_at(self._original)

    def _point_link_at(self, model: str) -> None:
        with contextlib.suppress(FileNotFoundError):
            os.remove(self._link)
        os.symlink(model, self._link)
