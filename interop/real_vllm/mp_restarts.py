"""Checks that an engine caches again soon after its MP server has forgotten it, and answers correctly meanwhile."""

from __future__ import annotations

import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from processes import wait_until
from real_vllm import traffic
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES, Node
from real_vllm.outputs import HIT, SUFFIX, CheckFailed, Engine, OutputChecker

ONE_RANK, TWO_RANKS = NODES
L1_CHUNKS = 128  # so that nothing is evicted
SHORT_OUTAGE, LONG_OUTAGE = 3, 60  # in seconds. A heartbeat fails only during the long one.
RECOVERY_SECONDS = 30
DROP_SOON = "--worker-reap-timeout-seconds", "30", "--worker-registration-grace-seconds", "30"  # instead of after an hour
DROPPED = "Reaped"  # from the server's log


class MPRestartsTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._outputs = OutputChecker(seed)
        self._two_rank_model = Model(launcher.installation.two_rank_model, ranks=2)
        self._server_flags: dict[Node, Sequence[str]] = {ONE_RANK: DROP_SOON}
        self._fixture = MPFixture(launcher, Model(launcher.installation.truncated_model), server_flags=self._server_flags)

    def run(self) -> None:
        fixture = self._fixture
        fixture.start(L1_CHUNKS, engines=[ONE_RANK])
        fixture.launch_engine(TWO_RANKS, self._two_rank_model)
        fixture.wait_engine(TWO_RANKS)
        for scenario in self.long_outage_before_first_request, self.dropped_while_idle, self.short_outage_before_first_request, self.under_traffic:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        print(f"  {self._outputs.summary()}", flush=True)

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
