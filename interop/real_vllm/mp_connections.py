"""Checks that an engine serves, and answers correctly, while its MP server is away with some of its transfers, and then gets all blocks back."""

import contextlib
import os
import re
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import release
from processes import wait_until
from real_vllm import models_table, traffic
from real_vllm.client import call, metric_sum
from real_vllm.install import Installation
from real_vllm.launcher import Launcher
from real_vllm.model import MAX_MODEL_TOKENS, Model
from real_vllm.models import HYBRID
from real_vllm.mp_fixture import HEARTBEATS_PER_ENGINE, RECONNECTED, MPFixture
from real_vllm.mp_fronts import DROP, REJECT, RESET, Proxy, Service
from real_vllm.mp_recipe import NODES, Node, Recipe
from real_vllm.mp_restarts import HOLDING, L1_CHUNKS, turnover_prompts
from real_vllm.outputs import HIT, SUFFIX, Engine, OutputChecker, Prompt, eventually, expect, must_fail, reset_prefix_cache
from real_vllm.variants import Variants

STEPS = "zmq", "grpc", "ranks", "window", "hybrid", "proxy-zmq", "proxy-grpc"
NODE = NODES[0]
ENGINE = Engine(NODE.server_id, NODE.engine_url)
VERDICTS = REJECT, DROP, RESET
STALL_SECONDS = 8  # An engine that took a response of another thread for proof would free the blocks after 2.

Front = Service | Proxy


def has_zmq(installation: Installation) -> bool:
    return release.numbers(installation.versions["lmcache"]) < (0, 6)


def missing_transport(installation: Installation, step: str) -> str | None:
    return "this LMCache has no ZeroMQ transport" if step.endswith("zmq") and not has_zmq(installation) else None


@dataclass(frozen=True)
class Setup:
    model: Model
    transport: str
    server_flags: Sequence[str] = ()


class MPConnectionsTest:
    """Each step has an engine of its own. The steps with a Service rotate its verdicts, so that each fault meets all three."""

    def __init__(self, launcher: Launcher, model: Model, seed: int) -> None:
        self._installation = installation = launcher.installation
        self._outputs = OutputChecker(seed)
        self._frozen = Path(launcher.run_dir, "frozen")  # See inside/vllm_plugins/lmcache_cpu_server.py.
        self._key = Path(launcher.run_dir, "engine.key")
        self._key.write_text("a-key-that-the-engine-lacks")
        default = "zmq" if has_zmq(installation) else "grpc"
        hybrid = Model(os.path.join(installation.families, "qwen"), values_per_token=128)
        self._setups = {step: Setup(model, step.removeprefix("proxy-")) for step in STEPS} | {
            "ranks": Setup(Model(installation.two_rank_model, ranks=2), default),
            "window": Setup(Model(Variants(installation.variants).windowed_model), default),
            "hybrid": Setup(hybrid, default, models_table.row_of(HYBRID).settings)}
        self._proxy = Proxy(NODE.host)
        self._server_flags: dict[Node, Sequence[str]] = {NODE: ()}
        self._fixture = MPFixture(launcher, model, server_flags=self._server_flags)
        self._fixture.has_coordinator = False  # It has no part in a transfer.

    def run(self, steps: Sequence[str]) -> None:
        for step in steps:
            faults: list[Callable[[Front], None]] = [self.frozen_during_store, self.frozen_during_load, self.killed]
            fronts: list[Front] = [self._proxy] * len(faults)
            if not step.startswith("proxy"):
                faults += self.stopped, self.replaced
                fronts = [Service(NODE.host, VERDICTS[(STEPS.index(step) + number) % len(VERDICTS)]) for number in range(len(faults))]
            with self._engine(step, fronts[0].port):
                if step == "proxy-zmq":  # gRPC keeps a client on its thread.
                    with self._fixture.probes[NODE].enabled("without-all_threads_respond"):
                        must_fail(self.broken_while_thread_stalls, "with a barrier on only one thread", "wrong output")
                    self.broken_while_thread_stalls()
                for fault, front in zip(faults, fronts):
                    print(f"  {step}: {fault.__name__}, behind {front}", flush=True)
                    fault(front)
        print(f"  {self._outputs.summary()}", flush=True)

    def frozen_during_store(self, front: Front) -> None:
        """The server reads the blocks when it resumes, and stores them as this prompt."""
        prompt = self._new_prompt()
        with self._outage(prompt, front, signal.SIGSTOP) as server:
            os.kill(server, signal.SIGCONT)
        if self._setup.model.ranks > 1:  # The other rank's store may not have reached the server. This request supplies its part.
            self._outputs.check(ENGINE, prompt, cached=None)
            self._wait_all_blocks_free()
        self._outputs.check(ENGINE, prompt)

    def frozen_during_load(self, front: Front) -> None:
        """The late load must not reach the blocks of other prompts, which vLLM's own cache then serves."""
        with self._outage(self._stored_prompt(), front, signal.SIGSTOP) as server:
            os.kill(server, signal.SIGCONT)

    def killed(self, front: Front) -> None:
        with self._outage(self._stored_prompt(), front, signal.SIGKILL):
            self._restart_server()

    def stopped(self, front: Front) -> None:
        """The server closes its port, and finishes its copy while it shuts down."""
        prompt = self._new_prompt()
        with self._outage(prompt, front, signal.SIGTERM, signal.SIGCONT):
            self._restart_server()
        self._outputs.check(ENGINE, prompt, cached=None)

    def replaced(self, front: Front) -> None:
        """The engine cannot use the new server, but must get its blocks back. LMCache never reconnects after it has met the other transport."""
        flags = "--api-key-file", str(self._key)
        if has_zmq(self._installation):
            flags = "--transport", "zmq" if self._setup.transport == "grpc" else "grpc"
        with self._outage(self._new_prompt(), front, signal.SIGKILL, reconnects=False):
            self._restart_server(*flags)

    def broken_while_thread_stalls(self) -> None:
        """The server's other threads respond, which proves nothing."""
        prompt, reconnections = self._new_prompt(), self._log().count(RECONNECTED)
        self._wait_all_blocks_free()
        reset_prefix_cache(ENGINE)
        with self._fixture.server_switches.enabled("hold-copies"):
            self._outputs.check_with_fields(ENGINE, prompt, {})
            wait_until("the server has begun the store", self._is_storing, 100)
            with self._proxy.cut():
                time.sleep(STALL_SECONDS)
                for other in self._others:
                    self._outputs.check_with_fields(ENGINE, other, {})
        self._wait_reconnected(reconnections)
        self._wait_all_blocks_free()
        self._outputs.check(ENGINE, prompt)

    @contextlib.contextmanager
    def _engine(self, step: str, port: int) -> Iterator[None]:
        fixture = self._fixture
        self._setup = setup = self._setups[step]
        self._start_server()
        options: dict[str, object] = {"host": f"{'tcp' if setup.transport == 'zmq' else 'grpc'}://{NODE.host}", "port": port}
        variables = {"TEST_FAMILY": "qwen"} if step == "hybrid" else None
        fixture.launch_engine(NODE, setup.model, *Recipe(setup.model).connector(NODE, options), variables=variables)
        fixture.wait_engine(NODE)
        self._others = turnover_prompts(self._outputs, ENGINE)
        self._busy = self._outputs.store(ENGINE, "busy", chunks=1)
        yield
        fixture.stop_engine(NODE)
        fixture.kill_servers([NODE])

    @contextlib.contextmanager
    def _outage(self, prompt: Prompt, front: Front, *signals: signal.Signals, reconnects: bool = True) -> Iterator[int]:
        """Cuts the server off in a prompt's transfer, and sends it the signals. Other prompts must then be served with all remaining blocks.

        The block gets the server's process ID when the front is open again, and must bring a server back.
        """
        outputs = self._outputs
        self._wait_all_blocks_free()
        reset_prefix_cache(ENGINE)
        earlier = self._log()
        with ThreadPoolExecutor(1) as pool, contextlib.ExitStack() as stack:
            with self._fixture.server_switches.enabled("freeze"):
                caught = pool.submit(outputs.check_with_fields, ENGINE, prompt, {})
                server = int(wait_until("the server freezes", lambda: self._frozen.exists() and self._frozen.read_text(), 100))
            self._frozen.unlink()
            began = time.monotonic()
            with traffic.requests(outputs, [(ENGINE, self._busy)]), front.cut():
                for number in signals:
                    os.kill(server, number)
                caught.result()
                # This prompt may not fit, but must hold up no other.
                longest = stack.enter_context(traffic.open_request(ENGINE, outputs.random_tokens(MAX_MODEL_TOKENS - 1)))
                held = wait_until("the engine logs its held blocks", lambda: re.findall(HOLDING, self._log()[len(earlier):]), 100)
                for other in self._others:
                    outputs.check_with_fields(ENGINE, other, {})
            print(f"    it {held[0]}, and has answered all prompts that fit after {time.monotonic() - began:.0f} s", flush=True)
            yield server
            expect("whether the longest prompt is answered", longest.getresponse().read().rstrip().endswith(b"[DONE]"), True)
        self._wait_all_blocks_free()
        for other in reversed(self._others):
            outputs.check_with_fields(ENGINE, other, {})
        if reconnects:
            self._wait_reconnected(earlier.count(RECONNECTED))
            outputs.check(ENGINE, self._stored_prompt())

    def _new_prompt(self) -> Prompt:
        return self._outputs.cold(ENGINE, "caught", self._outputs.random_tokens(HIT) + SUFFIX)

    def _stored_prompt(self) -> Prompt:
        prompt = self._outputs.store(ENGINE, "stored")
        self._wait_all_blocks_free()
        return prompt

    def _start_server(self, *flags: str) -> None:
        self._server_flags[NODE] = "--transport", self._setup.transport, "--max-gpu-workers", "4", *self._setup.server_flags, *flags
        self._fixture.start_servers([NODE], L1_CHUNKS)

    def _restart_server(self, *flags: str) -> None:
        self._fixture.kill_servers([NODE])
        self._start_server(*flags)

    def _wait_reconnected(self, earlier: int) -> None:
        connections = HEARTBEATS_PER_ENGINE + self._setup.model.ranks - 1
        wait_until("the engine reconnects", lambda: self._log().count(RECONNECTED) >= earlier + connections, 200)

    def _wait_all_blocks_free(self) -> None:
        """It sends no request, because routers read this metric from idle engines too."""
        eventually("the usage of vLLM's cache", lambda: metric_sum(ENGINE.url, "vllm:kv_cache_usage_perc"), 0, 200)

    def _is_storing(self) -> bool:
        return bool(call(f"{NODE.server_url}/status")["storage_manager"]["l1_manager"]["write_locked_count"])

    def _log(self) -> str:
        return self._fixture.engine_log(NODE)
