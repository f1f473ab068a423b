"""Checks that an engine caches again soon after its MP server has forgotten it or has stalled, and answers correctly meanwhile."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from processes import wait_until
from real_vllm import traffic
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, ENGINE_CACHE_TOKENS, MAX_MODEL_TOKENS, Model
from real_vllm.mp_fixture import HEARTBEATS_PER_ENGINE, RECONNECTED, MPFixture
from real_vllm.mp_recipe import NODES, Node
from real_vllm.outputs import HIT, OUTPUT_TOKENS, SUFFIX, CheckFailed, Engine, OutputChecker, Prompt, expect, must_fail, reset_prefix_cache

ONE_RANK, TWO_RANKS = NODES
L1_CHUNKS = 128  # so that nothing is evicted
SHORT_OUTAGE, LONG_OUTAGE = 3, 60  # in seconds. A heartbeat fails only during the long one.
RECOVERY_SECONDS = 30
DROP_SOON = "--worker-reap-timeout-seconds", "30", "--worker-registration-grace-seconds", "30"  # instead of after an hour
DROPPED = "Reaped"  # from the server's log
HOLDING = r"serves without \d+ of its \d+ KV cache blocks"  # from the engine's


def turnover_prompts(outputs: OutputChecker, engine: Engine) -> list[Prompt]:
    """Returns new prompts that together use every free block of an engine. They are too short to be stored or loaded."""
    length = CHUNK_TOKENS - OUTPUT_TOKENS - 1
    return [outputs.cold(engine, "short", outputs.random_tokens(length)) for _ in range(ENGINE_CACHE_TOKENS // CHUNK_TOKENS + 1)]


class MPRestartsTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._outputs = OutputChecker(seed)
        self._frozen = Path(launcher.run_dir, "frozen")  # See inside/vllm_plugins/lmcache_cpu_server.py.
        self._two_rank_model = Model(launcher.installation.two_rank_model, ranks=2)
        self._server_flags: dict[Node, Sequence[str]] = {ONE_RANK: DROP_SOON}
        self._fixture = MPFixture(launcher, Model(launcher.installation.truncated_model), server_flags=self._server_flags)

    def run(self) -> None:
        fixture = self._fixture
        fixture.start(L1_CHUNKS, engines=[ONE_RANK])
        fixture.launch_engine(TWO_RANKS, self._two_rank_model)
        fixture.wait_engine(TWO_RANKS)
        for scenario in (self.long_outage_before_first_request, self.dropped_while_idle, self.short_outage_before_first_request,
                         self.under_traffic, self.lost_transfers, self.frozen_during_store, self.frozen_during_load, self.killed_while_frozen):
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        print(f"  {self._outputs.summary()}", flush=True)
        for repair, scenario in ("submit_store_request", self.frozen_during_store), ("submit_retrieve_request", self.frozen_during_load):
            with fixture.probes[ONE_RANK].enabled(f"without-{repair}"):
                must_fail(scenario, f"without the repair {repair}", "wrong output")

    def long_outage_before_first_request(self) -> None:
        self._check_outage([TWO_RANKS], LONG_OUTAGE)

    def dropped_while_idle(self) -> None:
        """The server keeps running, so the engine's connection does not break."""
        wait_until("the server drops its idle engine", lambda: DROPPED in self._fixture.server_log(ONE_RANK), 120)
        self._check_recovery(ONE_RANK, time.monotonic())
        self._server_flags.clear()

    def short_outage_before_first_request(self) -> None:
        self._fixture.stop_engine(ONE_RANK)
        self._fixture.launch_engine(ONE_RANK, self._fixture.model)
        self._fixture.wait_engine(ONE_RANK)
        self._check_outage([ONE_RANK], SHORT_OUTAGE)

    def under_traffic(self) -> None:
        """The kill loses the lookups and transfers that are on their way, whose requests must not hang."""
        clients = [(engine, self._outputs.store(engine, "repeated")) for engine in map(_engine_of, NODES)]
        for seconds in SHORT_OUTAGE, LONG_OUTAGE:
            with traffic.requests(self._outputs, clients * 2):
                for client in clients:
                    self._outputs.check_while_busy(*client)
                self._check_outage(NODES, seconds)

    def lost_transfers(self) -> None:
        """The server responds to no store or load. The engine's blocks suffice for only one of the long prompts."""
        engine = _engine_of(ONE_RANK)
        prompts = [self._outputs.store(engine, "unloaded"), *self._long_prompts(engine)]
        reset_prefix_cache(engine)
        with self._fixture.server_switches.enabled("drop-transfers"):
            for prompt in prompts:
                self._outputs.check_while_busy(engine, prompt)
            reset_prefix_cache(engine)  # It succeeds once all blocks are free.
        self._check_recovery(ONE_RANK, time.monotonic())

    def frozen_during_store(self) -> None:
        """After the failed heartbeat, LMCache frees the blocks of the store, which the server reads when it resumes."""
        engine = _engine_of(ONE_RANK)
        prompt = self._outputs.cold(engine, "frozen", self._outputs.random_tokens(HIT) + SUFFIX)
        _, has_logged = self._freeze(prompt, signal.SIGCONT)
        self._outputs.check(engine, prompt)
        expect("whether the engine has logged its held blocks", has_logged, True)

    def frozen_during_load(self) -> None:
        """The late load must not reach the blocks of another prompt, which vLLM's own cache then serves."""
        engine = _engine_of(ONE_RANK)
        others, _ = self._freeze(self._outputs.store(engine, "frozen"), signal.SIGCONT)
        cached = [self._outputs.check_while_busy(engine, other, shares_blocks=True) for other in reversed(others)]
        expect("whether vLLM has cached the last prompt", cached[0] > 0, True)

    def killed_while_frozen(self) -> None:
        self._freeze(self._outputs.store(_engine_of(ONE_RANK), "frozen"), signal.SIGKILL)
        self._check_recovery(ONE_RANK, time.monotonic())

    def _freeze(self, prompt: Prompt, end: signal.Signals) -> tuple[list[Prompt], bool]:
        """Freezes the server at a prompt's transfer, and sends it a signal once other prompts have reused all free blocks.

        It returns when the engine has reconnected, with those prompts, and whether the engine has logged held blocks.
        """
        fixture, engine = self._fixture, _engine_of(ONE_RANK)
        others = turnover_prompts(self._outputs, engine)
        reset_prefix_cache(engine)  # It succeeds once the stores have ended.
        earlier = len(fixture.engine_log(ONE_RANK))

        def log() -> str:
            return fixture.engine_log(ONE_RANK)[earlier:]

        with ThreadPoolExecutor(1) as pool:
            with fixture.server_switches.enabled("freeze"):
                requests = [pool.submit(self._outputs.check_with_fields, engine, each, {}) for each in (prompt, *others)]
                server = int(wait_until("the server freezes", lambda: self._frozen.exists() and self._frozen.read_text()))
            try:
                for request in requests:
                    request.result()
            finally:
                self._frozen.unlink()
                os.kill(server, end)
        if end == signal.SIGKILL:
            fixture.start_servers([ONE_RANK], L1_CHUNKS)
        wait_until("the engine reconnects", lambda: log().count(RECONNECTED) >= HEARTBEATS_PER_ENGINE)
        return others, bool(re.search(HOLDING, log()))

    def _long_prompts(self, engine: Engine) -> list[Prompt]:
        """Returns new prompts that together use every block of the engine."""
        return [self._outputs.cold(engine, "long", self._outputs.random_tokens(MAX_MODEL_TOKENS - OUTPUT_TOKENS)) for _ in range(2)]

    def _check_outage(self, nodes: Sequence[Node], seconds: float) -> None:
        killed = time.monotonic()
        self._fixture.kill_servers(nodes)
        if seconds > SHORT_OUTAGE:  # A forked server's start takes about as long as the short outage.
            time.sleep(seconds)
        self._fixture.start_servers(nodes, L1_CHUNKS)
        back = time.monotonic()
        print(f"    the outage has lasted {back - killed:.0f} s", flush=True)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._check_recovery, nodes, [back] * len(nodes)))

    def _check_recovery(self, node: Node, since: float) -> None:
        """Repeats a new prompt until it hits. Only requests that begin after the limit must be cached, however slow they are."""
        engine = _engine_of(node)
        prompt = self._outputs.cold(engine, "new", self._outputs.random_tokens(HIT) + SUFFIX)
        late_requests = 0
        while late_requests < 3:  # One stores the prompt, and its store can end after the next one's lookup.
            if time.monotonic() - since > RECOVERY_SECONDS:
                late_requests += 1
            if self._outputs.check_while_busy(engine, prompt) == HIT:
                print(f"    the engine of {engine.name} has stored and loaded a prompt after {time.monotonic() - since:.0f} s", flush=True)
                return
        raise CheckFailed(f"the engine of {engine.name} does not cache again within {RECOVERY_SECONDS} s")


def _engine_of(node: Node) -> Engine:
    return Engine(node.server_id, node.engine_url)
