"""Checks that a restarted engine gets back exactly those chunks that it would compute itself, and the pins on them.

An engine's start is most of this test's time, so each restart shows several things.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from processes import GaveUp, wait_until
from real_vllm import install
from real_vllm.in_process_fixture import CPU, DISK, SLOW
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_variants import OTHER_SETTING
from real_vllm.outputs import (
    HIT,
    LOSSY_TOLERANCE,
    PROMPT_CHUNKS,
    SUFFIX,
    TOLERANCE,
    Engine,
    OutputChecker,
    Prompt,
    difference,
    eventually,
    expect,
    request,
)
from real_vllm.peers_fixture import counted_reads, reads_yaml
from real_vllm.restarts_fixture import PATIENCE_SECONDS, RestartsFixture
from real_vllm.restarts_rollout import RolloutTest
from real_vllm.sharing_moves import TEST_PLUGINS
from real_vllm.variants import ModelLink, Variant, Variants, tenant

STEPS = "sigterm", "sigkill", "other-engines", "two-ranks", "rollout"
PIN_SECONDS = 36_000
HOLD = "hold-adoption"


class RestartsTest:
    def __init__(self, launcher: Launcher, router: install.Router | None, seed: int) -> None:
        self._launcher, self._router, self._seed = launcher, router, seed
        self._outputs = OutputChecker(seed)
        self._fixture = RestartsFixture(launcher, self._outputs)
        self._files = Variants(launcher.installation.variants)
        self._link = ModelLink(str(Path(launcher.run_dir, "model")), launcher.installation.truncated_model)
        self._model = Model(self._link.path)
        self._adapter_link = ModelLink(str(Path(launcher.run_dir, "adapter")), self._files.adapters["sql"])
        self._adapter = self._files.adapter("sql", self._adapter_link.path)
        self._lora = "--enable-lora", "--max-lora-rank", "8", "--lora-modules", f"sql={self._adapter_link.path}"

    def run(self, steps: Sequence[str]) -> None:
        for step in steps:
            print(f"  {step}", flush=True)
            self._fixture.use_new_volume(step)
            getattr(self, step.replace("-", "_"))()
        print(f"  {self._outputs.summary()}", flush=True)

    def sigterm(self) -> None:
        """An engine restarts under its ID with all kinds of chunks and pins, and once more with a retrained adapter."""
        fixture, outputs = self._fixture, self._outputs
        engine = fixture.start("vllm-a", self._model, *self._lora)
        prompts, files = {}, {}
        for name in "plain", "moved", "read", "pinned", "released", "deleted", "short", "zeroed":
            prompts[name], files[name] = fixture.store(engine, name)
        plain = prompts["plain"]
        scoped = {variant: self._store_variant(engine, variant, plain) for variant in (tenant("acme"), self._adapter)}
        expect("whether the adapter changes the output", difference(scoped[self._adapter].cold_output, plain.cold_output) > TOLERANCE, True)
        fixture.command(prompts["pinned"], "pin", f"{engine.name}/{DISK}", f"--ttl={PIN_SECONDS}s")
        fixture.command(prompts["released"], "pin", f"{engine.name}/{DISK}")
        fixture.command(prompts["released"], "unpin", f"{engine.name}/{DISK}")
        fixture.kvctrld("delete", engine.name, prompts["deleted"].flag)
        lossy = self._continue_decompressed(engine)
        [pin], listed = self._pins(engine), time.monotonic()
        fixture.command(plain, "pin", f"{engine.name}/{CPU}")
        fixture.wait_durable(fixture.files())
        fixture.terminate(engine)
        for path in files["short"]:
            _damage(path, path.read_bytes()[:-1])
        for path in files["zeroed"]:
            _damage(path, bytes(path.stat().st_size))

        engine = fixture.start("vllm-a", self._model, *self._lora)
        expect("recovered chunks and pins, and damaged files", fixture.wait_recovered(engine), [(7 * PROMPT_CHUNKS, 1, 2 * PROMPT_CHUNKS)])
        for name in "plain", "moved", "read", "pinned", "released":
            fixture.wait_on_disk(engine, prompts[name])
        elapsed = time.monotonic() - listed
        [restored] = self._pins(engine)
        lost = pin.pop("expires_in_seconds") - restored.pop("expires_in_seconds")
        expect(f"whether the pin has aged by {elapsed:.0f} s, at {lost:.0f} s", elapsed - 1 <= lost <= elapsed + PATIENCE_SECONDS, True)
        expect("the restored pin", restored, pin)
        for variant, prompt in scoped.items():
            fixture.wait_on_disk(engine, prompt, *variant.flags)
            self._check_variant(engine, variant, prompt, HIT)
        self._check_variant(engine, tenant("other"), plain, 0)
        outputs.check(engine, plain, prompts["released"])
        outputs.check(engine, prompts["deleted"], prompts["short"], prompts["zeroed"], lossy, cached=0)
        self._share(engine, prompts["moved"], prompts["read"])
        fixture.terminate(engine)

        self._adapter_link.point_at(self._files.adapters["chat"])
        engine = fixture.start("vllm-a", self._model, *self._lora)
        fixture.wait_recovered(engine)
        _, output = Variant("cold", self._adapter.fields | {"cache_salt": "cold"}).send(engine, plain.tokens, store=False)
        expect("whether the training changes the output", difference(output, scoped[self._adapter].cold_output) > TOLERANCE, True)
        self._check_variant(engine, self._adapter, Prompt("retrained", plain.tokens, output), 0)
        outputs.check(engine, plain)
        for location in DISK, CPU:
            fixture.kvctrld("clear", f"{engine.name}/{location}")
        outputs.check(engine, prompts["pinned"])
        fixture.kill(engine)

    def sigkill(self) -> None:
        """Each engine has a new ID. The first dies while it stores, the second while it adopts, and the third outlives the fourth's start."""
        fixture, outputs = self._fixture, self._outputs
        engine = fixture.start("vllm-1", self._model)
        deleted, *kept = (fixture.store(engine, f"kept-{number}")[0] for number in range(4))
        fixture.command(kept[0], "pin", f"{engine.name}/{DISK}")
        fixture.wait_durable(fixture.files())
        in_flight = self._kill_during_stores(engine)

        engine = fixture.start("vllm-2", self._model, switches=[HOLD])
        wait_until("the adoption is half done", lambda: (fixture.home / fixture.run_of(engine).name / "adopting").exists(), PATIENCE_SECONDS)
        expect("directories with chunks", len({path.parent for path in fixture.files()}), 2)
        before = len(fixture.files())
        fixture.kvctrld("delete", engine.name, deleted.flag)
        expect("deleted files", before - len(fixture.files()), PROMPT_CHUNKS)
        meanwhile, files = fixture.store(engine, "meanwhile")
        fixture.wait_durable(files)
        fixture.kill(engine)

        old = fixture.start("vllm-3", self._model)
        fixture.wait_recovered(old)
        outputs.check(old, *kept, meanwhile)
        expect("lookup of the deleted prompt", old.name in fixture.lookup(deleted.flag), False)
        hits = [outputs.check_while_busy(old, outputs.cold(old, "in flight", tokens)) for tokens in in_flight]
        print(f"    cached tokens of the prompts that were sent before the kill: {hits}", flush=True)
        expect("pins", len(self._pins(old)), 1)

        new = fixture.start("vllm-4", self._model)
        outputs.check(old, *kept)
        last = outputs.store(old, "last")
        fixture.terminate(old)
        fixture.wait_recovered(new)
        fixture.wait_on_disk(new, last)
        outputs.check(new, *kept, meanwhile, last)
        outputs.check(new, deleted, cached=0)
        expect("pins and directories", (len(self._pins(new)), len(list(fixture.volume.iterdir()))), (1, 1))
        fixture.kill(new)

    def other_engines(self) -> None:
        """Engines with one ID and one model path get the same prompt. Only the last computes what an earlier one has."""
        fixture, outputs = self._fixture, self._outputs
        path = os.pathsep.join([install.previous_plugin_path(self._launcher.installation), self._launcher.env["PYTHONPATH"]])
        variables = {"PYTHONPATH": path, "VLLM_PLUGINS": "kvctrl_lmcache," + TEST_PLUGINS.replace("lmcache_probes,", "")}
        engine = fixture.start("vllm-a", self._model, variables=variables)
        original, _ = fixture.store(engine, "original")
        fixture.terminate(engine)

        engine = self._start_cold(original, "nothing records which weights")  # The directory of the previous release
        self._link.load(engine, self._files.tuned_model)
        tuned = fixture.check_cold(engine, original.tokens)
        expect("whether the weights change the output", difference(tuned.cold_output, original.cold_output) > TOLERANCE, True)
        outputs.check(engine, tuned)
        fixture.terminate(engine)

        engine = self._start_cold(original, "nothing records which weights")  # The weights were updated in the running engine.
        fixture.terminate(engine)

        self._link.point_at(self._files.tuned_model)
        fixture.terminate(self._start_cold(tuned, "differed from this one in its weights"))
        self._link.point_at(self._link.original)

        engine = fixture.start("vllm-a", self._model, *OTHER_SETTING)
        fixture.wait_for_line(engine, "differed from this one in its settings")
        other = fixture.check_cold(engine, original.tokens)
        expect("whether the setting changes the output", difference(other.cold_output, original.cold_output) > TOLERANCE, True)
        fixture.terminate(engine)

        engine = fixture.start("vllm-a", self._model)  # The two before it have left its directory alone.
        expect("recovered chunks and pins, and damaged files", fixture.wait_recovered(engine), [(PROMPT_CHUNKS, 0, 0)])
        outputs.check(engine, original)
        fixture.kill(engine)

    def two_ranks(self) -> None:
        fixture, outputs = self._fixture, self._outputs
        model = Model(self._launcher.installation.two_rank_model, ranks=2)
        engine = fixture.start("vllm-a", dataclasses.replace(model, ranks=1))
        first, _ = fixture.store(engine, "one rank")
        fixture.terminate(engine)

        engine = fixture.start("vllm-a", model)
        fixture.wait_for_line(engine, "differed from this one in its number of ranks", count=2)
        outputs.check(engine, first, cached=0)
        eventually("files", lambda: len(fixture.files()), 3 * PROMPT_CHUNKS, PATIENCE_SECONDS)
        second, _ = fixture.store(engine, "two ranks", ranks=2)
        fixture.command(second, "pin", f"{engine.name}/{DISK}")
        fixture.terminate(engine)

        engine = fixture.start("vllm-b", model)
        expect("recovered chunks and pins, and damaged files", fixture.wait_recovered(engine, ranks=2), 2 * [(2 * PROMPT_CHUNKS, 1, 0)])
        fixture.wait_listed(engine, 4 * PROMPT_CHUNKS, pins=1)
        for prompt in first, second:
            fixture.wait_on_disk(engine, prompt)
        outputs.check(engine, first, second)
        expect("pins", len(self._pins(engine)), 1)
        fixture.kill(engine)

    def rollout(self) -> None:
        RolloutTest(self._fixture, self._model, self._router, self._seed).run()

    def _start_cold(self, prompt: Prompt, reason: str) -> Engine:
        """Starts an engine that must compute the prompt, and say why."""
        engine = self._fixture.start("vllm-a", self._model)
        self._fixture.wait_for_line(engine, reason)
        self._outputs.check(engine, prompt, cached=0)
        return engine

    def _store_variant(self, engine: Engine, variant: Variant, prompt: Prompt) -> Prompt:
        before = len(self._fixture.files())
        cached, output = variant.send(engine, prompt.tokens)
        expect(f"cached tokens of the new {variant.name}", cached, 0)
        eventually(f"files of the {variant.name}", lambda: len(self._fixture.files()) - before, PROMPT_CHUNKS, PATIENCE_SECONDS)
        return Prompt(variant.name, prompt.tokens, output)

    @staticmethod
    def _check_variant(engine: Engine, variant: Variant, prompt: Prompt, want_cached: int) -> None:
        cached, output = variant.send(engine, prompt.tokens)
        expect(f"whether the output is right, and the cached tokens, for the {variant.name}",
               (difference(output, prompt.cold_output) <= TOLERANCE, cached), (True, want_cached))

    def _continue_decompressed(self, engine: Engine) -> Prompt:
        """Returns a prompt that the engine has computed on top of decompressed chunks, of which it has no exact copy."""
        fixture, outputs = self._fixture, self._outputs
        prompt, _ = fixture.store(engine, "decompressed")
        longer = outputs.cold(engine, "continued", prompt.tokens[:HIT] + outputs.random_tokens(CHUNK_TOKENS) + SUFFIX)
        fixture.command(prompt, "clear", f"{engine.name}/{DISK}")
        for command in "compress", "decompress":
            fixture.command(prompt, command, engine.name, *SLOW)
        outputs.check(engine, dataclasses.replace(longer, tolerance=LOSSY_TOLERANCE))
        return longer

    def _share(self, engine: Engine, moved: Prompt, read: Prompt) -> None:
        """A peer reads only from memory, which an adopted prompt reaches with its first hit."""
        fixture, outputs = self._fixture, self._outputs
        peer = fixture.start("vllm-peer", self._model, yaml=reads_yaml(), has_disk=False)
        fixture.command(moved, "move", f"{engine.name}/{DISK}", f"{peer.name}/{CPU}", *SLOW)
        outputs.check(peer, moved)
        outputs.check(engine, read)
        fixture.wait_lookup(read, {engine: CPU})
        outputs.check(peer, read)
        eventually("reads", lambda: counted_reads(peer, "hit"), 1)
        fixture.terminate(peer)

    def _kill_during_stores(self, engine: Engine) -> list[list[int]]:
        """Kills the engine as soon as a file appears for one of several long prompts, and returns them."""
        prompts = [self._outputs.random_tokens(4 * CHUNK_TOKENS) + SUFFIX for _ in range(3)]
        before = len(self._fixture.files())

        def send(tokens: list[int]) -> None:
            with contextlib.suppress(GaveUp, OSError):
                request(engine, tokens)

        with ThreadPoolExecutor(len(prompts)) as pool:
            pool.map(send, prompts)
            wait_until("the second prompt is being stored", lambda: len(self._fixture.files()) > before + 4, PATIENCE_SECONDS, interval=0.001)
            self._fixture.kill(engine)
        return prompts

    def _pins(self, engine: Engine) -> list[dict[str, Any]]:
        return list(self._fixture.kvctrld("pins", engine.name)["pins"])


def _damage(path: Path, contents: bytes) -> None:
    """Like a power cut, it leaves the time of modification as it is."""
    status = path.stat()
    path.write_bytes(contents)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
