"""Checks that an engine reuses no block of a transfer after its connection has broken, until the server has responded or is gone."""

import contextlib
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import release
from processes import wait_until
from real_vllm.client import call
from real_vllm.install import Installation
from real_vllm.launcher import Launcher
from real_vllm.model import MAX_MODEL_TOKENS, Model
from real_vllm.mp_fixture import HEARTBEATS_PER_ENGINE, RECONNECTED, MPFixture
from real_vllm.mp_recipe import NODES, Recipe
from real_vllm.mp_restarts import L1_CHUNKS, WAITING
from real_vllm.outputs import HIT, OUTPUT_TOKENS, SUFFIX, Engine, OutputChecker, Prompt, expect, must_fail, reset_prefix_cache

STEPS = "zmq", "grpc"
SERVER_PORT, PROXY_PORT = 5555, 5556
STALL_SECONDS = 8  # after the break. Without a proof, the engine would continue after 2.


class Proxy:
    """Forwards connections to an MP server. Its threads end with the test."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._sockets: list[socket.socket] = []
        self.listen()

    def listen(self) -> None:
        self._listener = socket.create_server((self._host, PROXY_PORT))
        threading.Thread(target=self._accept, args=(self._listener,), daemon=True).start()

    def stop(self) -> None:
        """The port then refuses connections, like that of a dead server without a proxy."""
        _shut_down(self._listener)
        self._listener.close()
        self.break_connections()

    def break_connections(self) -> None:
        sockets, self._sockets = self._sockets, []
        for end in sockets:
            _shut_down(end)

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=(listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, contextlib.suppress(OSError), socket.create_connection((self._host, SERVER_PORT)) as server:
            self._sockets += client, server
            threading.Thread(target=_forward, args=(server, client), daemon=True).start()
            _forward(client, server)


def _forward(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            destination.sendall(data)
    _shut_down(destination)


def _shut_down(end: socket.socket) -> None:
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)


def missing_transport(installation: Installation, transport: str) -> str | None:
    is_removed = transport == "zmq" and release.numbers(installation.versions["lmcache"]) >= (0, 6)
    return "this LMCache has no ZeroMQ transport" if is_removed else None


class MPConnectionsTest:
    """Each node has one of the transports, and its engine connects through a proxy."""

    def __init__(self, launcher: Launcher, model: Model, seed: int) -> None:
        self._outputs = OutputChecker(seed)
        self._frozen = Path(launcher.run_dir, "frozen")  # See inside/vllm_plugins/lmcache_cpu_server.py.
        self._nodes = {transport: node for transport, node in zip(STEPS, NODES) if not missing_transport(launcher.installation, transport)}
        flags = {node: ("--transport", transport, "--max-gpu-workers", "4") for transport, node in self._nodes.items()}
        self._fixture = MPFixture(launcher, model, server_flags=flags)

    def run(self, steps: Sequence[str]) -> None:
        fixture = self._fixture
        fixture.start(L1_CHUNKS, engines=[])
        for transport in steps:
            self._node = node = self._nodes[transport]
            self._engine, self._proxy = Engine(node.server_id, node.engine_url), Proxy(node.host)
            options: dict[str, object] = {"host": f"{'tcp' if transport == 'zmq' else transport}://{node.host}", "port": PROXY_PORT}
            fixture.launch_engine(node, fixture.model, *Recipe(fixture.model).connector(node, options))
            fixture.wait_engine(node)
            if transport == "zmq":  # gRPC keeps a client on its thread.
                with fixture.probes[node].enabled("without-all_threads_respond"):
                    must_fail(self.broken_while_thread_stalls, "with a barrier on only one thread", "wrong output")
                self.broken_while_thread_stalls()
            for scenario in self.broken_during_store, self.broken_during_load, self.killed_behind_proxy, self.killed:
                print(f"  {scenario.__name__} over {transport}", flush=True)
                scenario()
            fixture.stop_engine(node)
        print(f"  {self._outputs.summary()}", flush=True)

    def broken_while_thread_stalls(self) -> None:
        """The server's other threads respond, which proves nothing."""
        outputs, engine = self._outputs, self._engine
        prompt = outputs.cold(engine, "held", outputs.random_tokens(HIT) + SUFFIX)
        others = self._long_prompts()
        waits, reconnections = self._log().count(WAITING), self._log().count(RECONNECTED) + HEARTBEATS_PER_ENGINE
        with ThreadPoolExecutor(1) as pool:
            with self._fixture.server_switches.enabled("hold-copies"):
                requests = [pool.submit(outputs.check_with_fields, engine, each, {}) for each in (prompt, *others)]
                wait_until("the server has begun the store", self._is_storing, 100)
                self._proxy.break_connections()
                wait_until("the requests wait or end", lambda: self._log().count(WAITING) > waits or requests[1].done(), 100)
                time.sleep(STALL_SECONDS)
            for request in requests:
                request.result()
        wait_until("the engine reconnects", lambda: self._log().count(RECONNECTED) >= reconnections, 100)
        outputs.check(engine, prompt)

    def broken_during_store(self) -> None:
        """The server reads the blocks when it resumes, and stores them as this prompt."""
        prompt = self._outputs.cold(self._engine, "frozen", self._outputs.random_tokens(HIT) + SUFFIX)
        self._freeze(prompt, self._break_and_resume)
        self._outputs.check(self._engine, prompt)

    def broken_during_load(self) -> None:
        """The late load must not reach the blocks of another prompt, which vLLM's own cache then serves."""
        last = self._freeze(self._outputs.store(self._engine, "frozen"), self._break_and_resume)
        expect("whether vLLM has cached the last prompt", self._outputs.check_while_busy(self._engine, last, shares_blocks=True) > HIT, True)

    def killed_behind_proxy(self) -> None:
        """The response of the new server frees the engine."""
        def restart(server: int) -> None:
            os.kill(server, signal.SIGKILL)
            self._fixture.kill_servers([self._node])
            self._fixture.start_servers([self._node], L1_CHUNKS)

        self._freeze(self._outputs.store(self._engine, "frozen"), restart)
        self._outputs.check(self._engine, self._outputs.store(self._engine, "new"))

    def killed(self) -> None:
        """The closed port frees the engine, while no server runs."""
        def kill(server: int) -> None:
            os.kill(server, signal.SIGKILL)
            self._proxy.stop()

        self._freeze(self._outputs.store(self._engine, "frozen"), kill, reconnects=False)

    def _break_and_resume(self, server: int) -> None:
        earlier = self._log().count(WAITING)
        self._proxy.break_connections()
        wait_until("the engine waits", lambda: self._log().count(WAITING) > earlier, 100)
        time.sleep(STALL_SECONDS)
        os.kill(server, signal.SIGCONT)

    def _freeze(self, prompt: Prompt, disturb: Callable[[int], None], reconnects: bool = True) -> Prompt:
        """Freezes the server at a prompt's transfer, and passes its process ID on while other prompts need all blocks. It returns the last."""
        outputs, engine = self._outputs, self._engine
        others = self._long_prompts()
        reconnections = self._log().count(RECONNECTED) + HEARTBEATS_PER_ENGINE
        with ThreadPoolExecutor(1) as pool:
            with self._fixture.server_switches.enabled("freeze"):
                requests = [pool.submit(outputs.check_with_fields, engine, each, {}) for each in (prompt, *others)]
                server = int(wait_until("the server freezes", lambda: self._frozen.exists() and self._frozen.read_text()))
            self._frozen.unlink()
            try:
                disturb(server)
            finally:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(server, signal.SIGCONT)
            for request in requests:
                request.result()
        if reconnects:
            wait_until("the engine reconnects", lambda: self._log().count(RECONNECTED) >= reconnections, 100)
        return others[-1]

    def _long_prompts(self) -> list[Prompt]:
        """Returns new prompts that together use every block of the engine."""
        outputs = self._outputs
        prompts = [outputs.cold(self._engine, "long", outputs.random_tokens(MAX_MODEL_TOKENS - OUTPUT_TOKENS)) for _ in range(2)]
        reset_prefix_cache(self._engine)  # It succeeds once the stores have ended.
        return prompts

    def _is_storing(self) -> bool:
        return bool(call(f"{self._node.server_url}/status")["storage_manager"]["l1_manager"]["write_locked_count"])

    def _log(self) -> str:
        return self._fixture.engine_log(self._node)
