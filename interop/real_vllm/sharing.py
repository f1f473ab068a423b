"""Checks that in-process engines share chunks exactly as vLLM would share blocks, whatever happens to their caches or weights."""

from __future__ import annotations

import hashlib
import itertools
import os
import random
import shutil
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path

from real_vllm import adapter_reads
from real_vllm.client import call
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import HIT, SUFFIX, TOLERANCE, CheckFailed, Engine, Output, OutputChecker, difference, eventually, expect, request
from real_vllm.sharing_media import MediaTest
from real_vllm.sharing_moves import MovesTest
from real_vllm.sharing_stores import StoresTest
from real_vllm.sharing_weights import WeightsTest
from real_vllm.variants import PLAIN, ModelLink, Variant, Variants, tagged, tenant

HUB_ADAPTER = "test/adapter"
STEPS = "scopes", "adapters", "weights", "stores", "moves", "media"
RANDOM_ACTIONS = 60
ACTIONS = {"request": 16, "move": 4, "clear": 1, "evict": 1, "reset": 1}  # with their weights


class SharingTest:
    """Tests the scopes of requests, and then runs the tests of weights, remote stores, moves and media on the same cluster.

    All requests of a scenario have the same tokens. The test tracks which variants each engine should have cached, and
    compares every response and lookup with that.
    """

    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._files = Variants(launcher.installation.variants)
        self._rng = random.Random(seed)
        self._outputs = OutputChecker(seed)
        self._launcher = launcher
        launcher.env["HF_HUB_CACHE"] = os.path.join(launcher.run_dir, "hub")
        self._link = ModelLink(os.path.join(launcher.run_dir, "model"), launcher.installation.truncated_model)
        flags = ["--served-model-name", SERVED_MODEL, *self._files.engine_flags()]
        # kvctrl must not refuse any move, so that the test sees whether the engines themselves do.
        settings = ["require-engine-plugin=false"]
        self._fixture = InProcessFixture(launcher, Model(self._link.path), flags=flags, settings=settings)
        self._a, self._b = self._fixture.a, self._fixture.b
        self._adapter_link = ModelLink(os.path.join(launcher.run_dir, "adapter"), self._files.adapters["sql"])
        self._trained = self._files.adapter("trained", self._adapter_link.path)
        self._tokens: list[int] = []
        self._cold: dict[Variant, Output] = {}
        self._in_memory: dict[Engine, set[Variant]] = {self._a: set(), self._b: set()}
        self._on_disk: set[Variant] = set()  # of engine a
        self._counts: Counter[str] = Counter()

    def run(self, steps: Sequence[str]) -> None:
        shared = self._launcher, self._fixture, self._outputs
        tests: dict[str, Callable[[], None]] = {
            "scopes": self.scopes,
            "adapters": self.adapters,
            "weights": lambda: WeightsTest(*shared, self._link).run(),
            "stores": lambda: StoresTest(*shared).run(),
            "moves": lambda: MovesTest(*shared).run(),
            "media": lambda: MediaTest(*shared).run(),
        }
        for step in steps:
            tests[step]()

    def scopes(self) -> None:
        self._run(self.random_requests, self.forged_adapter_tag)
        # Each of these scenarios must fail while the named repair of the plugin is off.
        self._without("adapter_tags", self._pair(PLAIN, self._files.adapter("sql")), "wrong output")
        self._without("mask_of", self._pair(tenant("alice"), tenant("bob")), "cached tokens")
        self._without("mask_of", self._pair(tagged("x"), tagged("y")), "cached tokens")
        self._without("is_cacheable", self._pair(self._files.chat(1), self._files.chat(2)), "wrong output")

    def adapters(self) -> None:
        self._run(self.adapter_with_new_path, self.adapter_with_new_weights, self.evicted_adapter_with_new_weights,
                  self.adapter_replaced_during_read, self.adapter_with_new_commit, self.move_between_other_adapters,
                  self.new_weights_spare_other_chunks)
        self._without("add_adapter", self.adapter_with_new_weights, "wrong output")
        self._without("assign", self.adapter_with_new_weights, "wrong output")
        self._without("plan_step", self.adapter_replaced_during_read, "wrong output")
        self._without("set_directory", self.adapter_with_new_commit, "wrong output")

    def _run(self, *scenarios: Callable[[], None]) -> None:
        for scenario in scenarios:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        self._fixture.check_logs("degraded mode", "Double free")
        self._fixture.check_cluster()

    def random_requests(self) -> None:
        """Predicts every hit and miss of requests that have the same tokens."""
        files = self._files
        sql = self._files.adapter("sql")
        distinct = [PLAIN, sql, files.adapter("chat"), files.embedded(1), files.embedded(2), files.chat(1), files.chat(2)]
        variants = [*distinct, tenant("alice"), tenant("bob"), tenant("alice", sql), tagged("x"), tagged(7),
                    Variant("prompt_logprobs", {"prompt_logprobs": 0, "cache_salt": "reader"}, is_cached=False)]
        self._new_prompt(*variants)
        for first, second in itertools.combinations(distinct, 2):
            differs = self._differs(first, self._cold[second])
            expect(f"whether {first.name} and {second.name} have different outputs", differs, True)
        for variant in variants * 2:  # The first round misses, and the second hits.
            self._request(self._a, variant)

        # Every action occurs at least once.
        random_actions = self._rng.choices(list(ACTIONS), weights=list(ACTIONS.values()), k=RANDOM_ACTIONS)
        actions = [*ACTIONS, *random_actions]
        commands = {"move": self._move_any, "clear": self._clear, "evict": self._evict, "reset": self._reset}
        self._rng.shuffle(actions)
        for action in actions:
            engine = self._rng.choice([self._a, self._b])
            if action == "request":
                self._request(engine, self._rng.choice(variants))
            else:
                commands[action](engine)
        for engine, variant in itertools.product((self._a, self._b), variants):
            self._request(engine, variant)
        print(f"    {', '.join(f'{name}: {count}' for name, count in sorted(self._counts.items()))}", flush=True)

    def forged_adapter_tag(self) -> None:
        """The adapter comes from vLLM, whatever the client's tags say."""
        self._new_prompt(PLAIN)
        self._request(self._b, PLAIN)
        self._request(self._b, Variant(PLAIN.name, {"kv_transfer_params": {"lmcache.tag.lora": "0" * 32}}))

    def adapter_with_new_path(self) -> None:
        """The adapter sql is loaded again from the files of the adapter chat, and then from its own."""
        chat = self._files.adapter("chat")
        before = self._files.adapter("sql")
        new_flags = self._files.adapter("sql", self._files.adapters["chat"]).flags
        after = Variant("adapter sql from a new path", before.fields, new_flags)
        self._new_prompt(before, chat)
        self._cold[after] = self._cold[chat]
        self._request(self._b, before)
        self._request(self._b, chat)
        self._load_adapter("sql", self._files.adapters["chat"])
        for variant in after, after, chat:
            self._request(self._b, variant)
        self._load_adapter("sql", self._files.adapters["sql"])
        for variant in before, chat:
            self._request(self._b, variant)

    def adapter_with_new_weights(self) -> None:
        """An adapter is loaded again from the same path, with new files and then with equal ones. vLLM's own cache is not reset."""
        self._begin_training()
        self._retrain("chat")
        self._load_adapter("trained", self._adapter_link.path)
        cached, output = request(self._b, self._tokens, **self._trained.fields)
        if self._differs(self._trained, output):
            raise CheckFailed(f"wrong output for the retrained adapter, with {cached} cached tokens")
        self._load_adapter("trained", self._adapter_link.path)
        self._request(self._b, self._trained)

    def evicted_adapter_with_new_weights(self) -> None:
        """vLLM keeps only one adapter, so it reads the new files by itself after a request for another."""
        self._begin_training()
        self._retrain("chat")
        self._files.adapter("sql").send(self._b, self._tokens, store=False)
        self._in_memory[self._b].clear()
        for _ in range(2):
            self._request(self._b, self._trained)

    def adapter_replaced_during_read(self) -> None:
        adapter_reads.check(self._outputs, self._b, self._fixture.probes[self._b], self._files, self._adapter_link, lambda: None)

    def adapter_with_new_commit(self) -> None:
        """An adapter from the Hub keeps its weights when it is evicted, and gets those of a new commit when it is loaded again."""
        sql, chat = self._files.adapter("sql"), self._files.adapter("chat")
        name = f"hub-{self._rng.getrandbits(32)}"  # The ranks remember the directory of an earlier run's adapter.
        adapter = self._files.adapter(name, HUB_ADAPTER)
        self._new_prompt(sql, chat)
        self._publish("sql")
        self._load_adapter(name, HUB_ADAPTER, in_place=False)
        self._cold[adapter] = self._cold[sql]
        self._request(self._b, adapter)

        self._publish("chat")
        sql.send(self._b, self._tokens, store=False)
        self._request(self._b, adapter)

        self._load_adapter(name, HUB_ADAPTER)
        self._cold[adapter] = self._cold[chat]
        self._in_memory[self._b].clear()
        for _ in range(2):
            self._request(self._b, adapter)

    def move_between_other_adapters(self) -> None:
        """Engine a loads the adapter after it has been retrained, and engine b only later."""
        self._begin_training()
        self._retrain("chat")
        self._load_adapter("trained", self._adapter_link.path, self._a)
        result = self._fixture.cluster.cli("move", self._b.name, self._a.name, self._tokens_flag(), *self._trained.flags, *SLOW)
        expect(f"whether the move was refused, in {result.stderr!r}", "other files for the adapter trained" in result.stderr, True)
        self._request(self._a, self._trained)
        self._load_adapter("trained", self._adapter_link.path)
        self._in_memory[self._b].clear()
        self._move(self._a, self._trained, copy=True)
        self._request(self._b, self._trained)

    def new_weights_spare_other_chunks(self) -> None:
        """Engine a has a disk and a pin. Engine b receives chunks of the first files before it loads the second."""
        a, b, sql, alice = self._a, self._b, self._files.adapter("sql"), tenant("alice")
        name = f"late-{self._rng.getrandbits(32)}"
        late = self._files.adapter(name, self._adapter_link.path)
        self._new_prompt(PLAIN, alice, sql, self._files.adapter("chat"))
        self._retrain("sql", late)
        self._load_adapter(name, self._adapter_link.path, a)
        for variant in PLAIN, alice, sql, late:
            self._request(a, variant)
        self._fixture.kvctrld("pin", a.name, self._tokens_flag())
        self._move(a, late, copy=True)

        self._retrain("chat", late)
        self._load_adapter(name, self._adapter_link.path, a)
        self._in_memory[a].remove(late)
        self._on_disk.remove(late)
        expect("pins", len(self._fixture.kvctrld("pins", a.name)["pins"]), 1)
        for variant in PLAIN, sql, late:
            self._request(a, variant)
        self._move(a, alice, copy=False)
        self._move(b, alice, copy=True)

        self._load_adapter(name, self._adapter_link.path, b)
        self._in_memory[b].remove(late)
        for variant in alice, late:
            self._request(b, variant)

    def _begin_training(self) -> None:
        """Has engine b cache a new prompt for the adapter trained, which has the files of the adapter sql."""
        self._new_prompt(self._files.adapter("sql"), self._files.adapter("chat"))
        self._retrain("sql")
        self._load_adapter("trained", self._adapter_link.path)
        self._request(self._b, self._trained)

    def _retrain(self, like: str, adapter: Variant | None = None) -> None:
        self._adapter_link.point_at(self._files.adapters[like])
        self._cold[adapter or self._trained] = self._cold[self._files.adapter(like)]

    def _publish(self, like: str) -> None:
        """Makes an adapter's files the latest commit of HUB_ADAPTER. The engines are offline, so they find it in the Hub's cache."""
        repository = Path(self._launcher.env["HF_HUB_CACHE"], "models--" + HUB_ADAPTER.replace("/", "--"))
        commit = hashlib.sha1(like.encode()).hexdigest()
        shutil.copytree(self._files.adapters[like], repository / "snapshots" / commit, dirs_exist_ok=True)
        (repository / "refs").mkdir(exist_ok=True)
        (repository / "refs" / "main").write_text(commit)

    def _load_adapter(self, name: str, path: str, engine: Engine | None = None, in_place: bool = True) -> None:
        call(f"{(engine or self._b).url}/v1/load_lora_adapter", {"lora_name": name, "lora_path": path, "load_inplace": in_place})

    def _pair(self, first: Variant, second: Variant) -> Callable[[], None]:
        """Returns a scenario in which the second variant must not hit the chunks of the first."""
        def second_request() -> None:
            self._new_prompt(first, second)
            first.send(self._b, self._tokens)
            self._request(self._b, second)

        return second_request

    def _without(self, repair: str, scenario: Callable[[], None], want: str) -> None:
        self._fixture.must_fail_without(repair, [self._a, self._b], scenario, want)

    def _new_prompt(self, *variants: Variant) -> None:
        self._tokens = self._outputs.random_tokens(HIT) + SUFFIX
        for engine in self._a, self._b:
            self._reset(engine)
        self._cold = {}
        for variant in variants:
            _, output = variant.send(self._b, self._tokens, store=False)
            self._cold[variant] = output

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
        candidates = sorted(self._in_memory[source], key=lambda variant: variant.name)
        if candidates:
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
        url = f"{engine.url}/reset_prefix_cache?reset_external=true"
        eventually(f"result of a reset of {engine.name}", lambda: call(url, {})["success"], True)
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
