"""Checks that new weights in a running engine never hit old chunks, and that equal ones keep them."""

from __future__ import annotations

import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import wait_until
from real_vllm.client import call
from real_vllm.in_process_fixture import CPU, DISK, SLOW, InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import BLOCK_TOKENS
from real_vllm.outputs import (
    CONCURRENCY,
    HIT,
    PROMPT_CHUNKS,
    SUFFIX,
    TOLERANCE,
    Engine,
    OutputChecker,
    difference,
    eventually,
    expect,
    request,
    reset_prefix_cache,
)
from real_vllm.variants import ModelLink, Variants, copy_model, negate

UPDATES = 5


class WeightsTest:
    """Engines a and b have LoRA enabled. Engine c does not, and has a remote store.

    An update loads the tuned weights into an engine. self._original and self._tuned are the same tokens, with their correct output
    before and after an update.
    """

    def __init__(self, launcher: Launcher, fixture: InProcessFixture, outputs: OutputChecker, link: ModelLink) -> None:
        self._fixture = fixture
        self._outputs = outputs
        self._link = link
        self._tuned_model = Variants(launcher.installation.variants).tuned_model
        self._store = Path(launcher.run_dir, "remote-store")
        self._a, self._b = fixture.a, fixture.b
        self._store.mkdir()
        link.point_at(copy_model(link.original, Path(launcher.run_dir, "copy"), {"training_args.bin": b"unused"}))
        self._c = fixture.add_engine("vllm-c", "--block-size", str(2 * BLOCK_TOKENS), disk=True,
                                     yaml=f"remote_url: fs://localhost:0{self._store}\nremote_serde: naive\n")
        link.point_at(link.original)
        self._tuned_engines: set[Engine] = set()

        tokens = outputs.random_tokens(HIT) + SUFFIX
        self._original = outputs.cold(self._b, "original", tokens)
        self._update(self._b)
        self._tuned = outputs.cold(self._b, "tuned", tokens)
        change = difference(self._original.cold_output, self._tuned.cold_output)
        expect("whether the weights change the output", change > TOLERANCE, True)

    def run(self) -> None:
        fixture = self._fixture
        pair = [self._a, self._b]
        for scenario in (self.hit_from_store, self.update_then_reset, self.reset_then_update, self.update_without_reset, self.rollout,
                         self.equal_engines, self.sleep, self.deep_sleep, self.update_with_store):
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        fixture.must_fail_without("verify_weights", pair, self.reset_then_update, "wrong output")
        fixture.must_fail_without("collective_rpc", pair, self.update_without_reset, "wrong output")
        fixture.must_fail_without("assign", pair, self.update_without_reset, "wrong output")
        fixture.must_fail_without("differs_from", pair, self.rollout, "whether the move failed")
        fixture.must_fail_without("resume_scheduler", pair, self.rollout, "other weights")
        fixture.must_fail_without("wake_up", pair, self.deep_sleep, "cached tokens")
        fixture.must_fail_without("reset_caches", [self._c], self.sleep, "/sleep")
        fixture.must_fail_without("shared_key", [self._c], self.update_with_store, "wrong output")
        for scenario in self.updates_under_load, self.sparse_update:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        fixture.check_logs("degraded mode", "Double free")
        fixture.stop_engine(self._c)
        self._start_over(*pair)

    def hit_from_store(self) -> None:
        """The store survives a reset and a sleep."""
        engine = self._c
        self._outputs.check(engine, self._original, cached=0)
        eventually("chunks in the remote store", self._stored_chunks, PROMPT_CHUNKS)
        self._start_over(engine)
        call(f"{engine.url}/sleep", {})
        call(f"{engine.url}/wake_up", {})
        self._outputs.check(engine, self._original)
        self._start_over(engine)

    def update_then_reset(self) -> None:
        """A plain reset removes a pinned prompt from memory and disk."""
        engine = self._a
        self._start_over(engine)
        prompt = self._fixture.cache(self._outputs, engine, self._original)
        self._fixture.command(prompt, "pin", engine.name)
        self._update(engine)
        reset_prefix_cache(engine)
        self._outputs.check(engine, self._tuned, cached=0)
        self._outputs.check(engine, self._tuned)
        expect("pins", self._pins(engine), 0)

    def reset_then_update(self) -> None:
        engine = self._a
        self._start_over(engine)
        self._fixture.cache(self._outputs, engine, self._original)
        reset_prefix_cache(engine)
        self._update(engine)
        expect("cached tokens", self._outputs.check_while_busy(engine, self._tuned), 0)

    def update_without_reset(self) -> None:
        """The old blocks in vLLM's own cache are neither served nor stored."""
        engine = self._a
        self._start_over(engine)
        self._fixture.cache(self._outputs, engine, self._original)
        self._update(engine)
        expect("cached tokens", self._outputs.check_while_busy(engine, self._tuned, shares_blocks=True), 0)
        self._outputs.check(engine, self._tuned)

    def rollout(self) -> None:
        """Two engines exchange prompts only while they have the same weights. The destination serves no request in between."""
        source = self._b
        destination = self._a
        self._start_over(source, destination)
        self._update(source)
        self._fixture.cache(self._outputs, source, self._tuned)
        self._fixture.check_refused_move(self._tuned, source, destination, "other weights")
        call(f"{destination.url}/pause", {})
        self._update(destination)
        call(f"{destination.url}/resume", {})
        self._fixture.command(self._tuned, "move", f"{source.name}/{CPU}", destination.name, *SLOW)
        self._outputs.check(destination, self._tuned)

    def equal_engines(self) -> None:
        """Neither LoRA, nor the size of a block, nor a file that vLLM does not load changes a chunk."""
        self._start_over(self._b)
        for source, destination in (self._b, self._c), (self._c, self._b):
            prompt = self._fixture.cache(self._outputs, source, self._outputs.store(source, "moved"))
            self._fixture.command(prompt, "move", f"{source.name}/{CPU}", destination.name, *SLOW)
            self._outputs.check(destination, prompt)

    def sleep(self) -> None:
        """An engine keeps its memory, its disk and its pins, with or without LoRA."""
        fixture = self._fixture
        engine = self._c
        on_disk = fixture.cache(self._outputs, engine, self._outputs.store(engine, "on disk"))
        fixture.kvctrld("clear", engine.name)
        pinned = fixture.cache(self._outputs, engine, self._outputs.store(engine, "pinned"))
        fixture.command(pinned, "pin", engine.name)
        self._start_over(self._a)
        fixture.cache(self._outputs, self._a, self._original)
        for sleeper in engine, self._a:
            try:
                call(f"{sleeper.url}/sleep", {})
            finally:
                call(f"{sleeper.url}/wake_up", {})
        self._outputs.check(self._a, self._original)
        self._outputs.check(engine, pinned)
        fixture.wait_lookup(on_disk, {engine: DISK})
        self._outputs.check(engine, on_disk)
        expect("pins", self._pins(engine), 1)
        fixture.kvctrld("unpin", engine.name, pinned.flag)

    def deep_sleep(self) -> None:
        """A sleep at level 2 keeps the cache, although the weights are garbage until they are reloaded.

        On a CPU, the weights survive the sleep, so the tuned weights play the part of the garbage.
        """
        engine = self._a
        self._start_over(engine)
        prompt = self._fixture.cache(self._outputs, engine, self._outputs.store(engine, "sleeping"))
        call(f"{engine.url}/sleep?level=2", {})
        self._update(engine)
        call(f"{engine.url}/wake_up", {})
        self._restore(engine)
        self._outputs.check(engine, prompt)
        self._fixture.wait_lookup(prompt, {engine: CPU})

    def update_with_store(self) -> None:
        """The remote store keeps the chunks of both weights, and each gets its own."""
        engine = self._c
        outputs = self._outputs

        def wait_stored(count: int) -> None:
            eventually("chunks in the remote store", self._stored_chunks, count)

        self._start_over(engine)
        before = self._stored_chunks()
        old = outputs.store(engine, "old")
        wait_stored(before + PROMPT_CHUNKS)
        self._update(engine)
        new = outputs.cold(engine, "new", old.tokens)
        outputs.check(engine, new, cached=0)
        wait_stored(before + 2 * PROMPT_CHUNKS)
        call(f"{engine.url}/reset_prefix_cache?reset_external=true", {})
        outputs.check(engine, new)
        self._start_over(engine)
        outputs.check(engine, old)

    def sparse_update(self) -> None:
        """The manual's procedure replaces the embedding of one token."""
        engine = self._c
        prompt = self._fixture.cache(self._outputs, engine, self._outputs.store(engine, "old"))
        target = self._store.with_name("one-embedding")
        updated = negate(self._link.original, target, "model.embed_tokens.weight", rows=prompt.tokens[:1])
        call(f"{engine.url}/pause", {})
        self._link.load(engine, updated)
        call(f"{engine.url}/resume", {})
        new = self._outputs.cold(engine, "new", prompt.tokens)
        expect("whether the update changes the output", difference(prompt.cold_output, new.cold_output) > TOLERANCE, True)
        self._outputs.check(engine, new, cached=0)

    def updates_under_load(self) -> None:
        """Switches between the original and the tuned weights while clients send requests.

        The weights are the tuned ones after an odd number of updates. A request that overlaps an update may get the
        output of either, and all others must get that of the current weights.
        """
        engine = self._c
        done = threading.Event()
        hits: Counter[int] = Counter()  # by the number of updates
        updates = 0

        def send() -> None:
            while not done.is_set():
                before = updates
                cached, output = request(engine, self._original.tokens, max_tokens=1, vllm_xargs={"own_blocks": True})
                allowed = [self._tuned if count % 2 else self._original for count in range(before, updates + 1)]
                is_right = any(difference(output, prompt.cold_output[:1]) <= TOLERANCE for prompt in allowed)
                expect(f"whether the output is right after {before} updates", is_right, True)
                if cached == HIT and before == updates:
                    hits[before] += 1

        def wait_for_hits() -> None:
            # A client ends early only if it has failed. Its error is raised below.
            wait_until("the clients hit",
                       lambda: hits[updates] >= CONCURRENCY or any(client.done() for client in clients), 120)

        self._start_over(engine)
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            clients = [pool.submit(send) for _ in range(CONCURRENCY)]
            try:
                wait_for_hits()
                while updates < UPDATES:
                    call(f"{engine.url}/pause?mode=keep", {})
                    updates += 1
                    if updates % 2:
                        self._update(engine)
                    else:
                        self._restore(engine)
                    call(f"{engine.url}/resume", {})
                    wait_for_hits()
            finally:
                done.set()
        for client in clients:
            client.result()

    def _stored_chunks(self) -> int:
        return len(list(self._store.glob("*.data")))

    def _pins(self, engine: Engine) -> int:
        return len(self._fixture.kvctrld("pins", engine.name)["pins"])

    def _update(self, engine: Engine) -> None:
        self._tuned_engines.add(engine)
        self._link.load(engine, self._tuned_model)

    def _restore(self, engine: Engine) -> None:
        self._tuned_engines.remove(engine)
        self._link.load(engine, self._link.original)

    def _start_over(self, *engines: Engine) -> None:
        """Restores the original weights, and empties the engines' caches."""
        for engine in engines:
            if engine in self._tuned_engines:
                self._restore(engine)
            reset_prefix_cache(engine)
            response = call(f"{engine.url}/reset_prefix_cache?reset_external=true", {})
            has_remote_store = engine == self._c  # A reset cannot empty that, and then reports a failure.
            expect("result of a reset", response["success"], not has_remote_store)
