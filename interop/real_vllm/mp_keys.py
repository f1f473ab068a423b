"""Checks that an engine's keys on its MP server follow what it has loaded, and nothing else. The server outlives all engines."""

import json
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from engine import INSIDE
from processes import wait_until
from real_vllm.client import call
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp import A
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES
from real_vllm.outputs import HIT, SUFFIX, TOLERANCE, OutputChecker, Prompt, difference, expect, request, reset_prefix_cache
from real_vllm.peers_fixture import previous_plugin_variables
from real_vllm.sharing_hub import Hub
from real_vllm.variants import Variants, copy_model, tenant

STEPS = "upgrade", "other_plugin", "edited_config"
L1_CHUNKS = 128  # so that nothing is evicted
NODE = NODES[0]
HUB_ADAPTER = "test/adapter"


class MPKeysTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._outputs = OutputChecker(seed)
        self._files = Variants(launcher.installation.variants)
        original = launcher.installation.truncated_model
        model = copy_model(original, Path(launcher.run_dir, "model"), {"config.json": Path(original, "config.json").read_bytes()})
        self._fixture = MPFixture(launcher, Model(model))
        self._directory = Path(launcher.run_dir, "engine-1")  # See inside/foreign_plugin.
        self._with_other_plugin = {"PYTHONPATH": os.pathsep.join([os.path.join(INSIDE, "foreign_plugin"), launcher.env["PYTHONPATH"]])}
        self._is_running = False

    def run(self, steps: Sequence[str]) -> None:
        self._fixture.start(L1_CHUNKS, engines=[])
        for step in steps:
            print(f"  {step}", flush=True)
            getattr(self, step)()
        print(f"  {self._outputs.summary()}", flush=True)

    def upgrade(self) -> None:
        self._start(previous_plugin_variables(self._launcher))
        prompt = self._store("earlier")
        self._start({})
        self._outputs.check(A, prompt)
        self._check_unlistable_tenant(prompt)

    def other_plugin(self) -> None:
        """It merges a delta while the model loads, and later writes new weights."""
        self._start({})
        plain = self._store("plain")
        hub = Hub()
        (self._directory / "hub").write_text(hub.url)
        with self._fixture.probes[NODE].enabled("merge"):
            self._start(self._with_other_plugin, *self._files.engine_flags())
        (self._directory / "hub").unlink()
        merged = self._outputs.cold(A, "merged", plain.tokens)
        self._expect_change(plain, merged)
        expect("cached tokens", self._outputs.check_while_busy(A, merged), 0)  # The engine has not seen a reset yet.
        self._fixture.wait_index_current()

        (self._directory / "update").touch()
        wait_until("the plugin writes the weights", lambda: not (self._directory / "update").exists())
        reset_prefix_cache(A)
        self._check_own_chunks(merged)
        self._check_pruned_adapter(hub)

    def edited_config(self) -> None:
        """The first engine computes with the old file, but finds the new one when it has started."""
        config = json.loads(Path(self._fixture.model.path, "config.json").read_text())
        (self._directory / "new-config").write_text(json.dumps(config | {"rms_norm_eps": 0.01}))
        self._start(self._with_other_plugin)
        prompt = self._store("old")
        self._outputs.check(A, prompt)
        self._start(self._with_other_plugin)
        self._check_own_chunks(prompt)

    def _check_unlistable_tenant(self, prompt: Prompt) -> None:
        """A bucket could not list an object with this salt in its name."""
        for _ in range(2):
            reset_prefix_cache(A)
            expect("cached tokens", self._outputs.check_with_fields(A, prompt, {"cache_salt": "a\x1bb"}), 0)
            self._fixture.wait_index_current()
        expect("files of that tenant", [path.name for path in Path(self._launcher.run_dir, NODE.l2_dir).glob("*\x1b*")], [])

    def _check_pruned_adapter(self, hub: Hub) -> None:
        """The adapter gets a new commit, the cache loses the old one, and a request for another adapter evicts it."""
        tokens = self._outputs.random_tokens(HIT) + SUFFIX
        _, want = tenant("cold", self._files.adapter("sql")).send(A, tokens)
        hub.publish(self._files.adapters["sql"])
        call(f"{A.url}/v1/load_lora_adapter", {"lora_name": "hub", "lora_path": HUB_ADAPTER})
        adapter = self._files.adapter("hub", HUB_ADAPTER)
        for want_cached in 0, HIT:
            cached, output = adapter.send(A, tokens)
            expect("whether the adapter has the output of its first commit", difference(output, want) <= TOLERANCE, True)
            expect("cached tokens of the adapter", cached, want_cached)
            self._fixture.wait_index_current()
            hub.publish(self._files.adapters["chat"])
            shutil.rmtree(self._directory / "hub-cache")
            request(A, SUFFIX, model="chat")

    def _start(self, variables: dict[str, str], *flags: str) -> None:
        if self._is_running:
            self._fixture.stop_engine(NODE)
        self._fixture.launch_engine(NODE, self._fixture.model, *flags, variables=variables)
        self._fixture.wait_engine(NODE)
        self._is_running = True

    def _store(self, name: str) -> Prompt:
        prompt = self._outputs.store(A, name)
        self._fixture.wait_index_current()
        return prompt

    def _check_own_chunks(self, old: Prompt) -> None:
        """Checks that the engine, whose output has changed, first misses the old prompt, and then hits what it has stored itself."""
        new = self._outputs.cold(A, "new", old.tokens)
        self._expect_change(old, new)
        self._outputs.check(A, new, cached=0)
        self._fixture.wait_index_current()
        self._outputs.check(A, new)

    @staticmethod
    def _expect_change(old: Prompt, new: Prompt) -> None:
        expect("whether the output has changed", difference(old.cold_output, new.cold_output) > TOLERANCE, True)
