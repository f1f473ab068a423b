"""Test fixture for restarts: three replicas, and three real MP servers with P2P and a disk each.

mp-0 reports through a relay, and each of the others to a replica of its own.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from typing import Any

from engine import INSIDE
from mp_servers.fixture_coordinator import Coordinators, url
from mp_servers.fixture_jobs import CHUNK_KIB, PROMPT_TOKENS, TIMEOUT_SECONDS, Server, prompt_tokens
from processes import START, Ports, Process, wait_until
from release import Release

L1_PROMPTS = 256
LOOKUP_INTERVAL_SECONDS = 0.2


class RestartsFixture:
    """Runs the processes of steps_restarts.py. With gRPC, each process has another lookup port, as in LMCache 0.5.8."""

    def __init__(self, cluster: Coordinators, release: Release, ports: Ports, transport: str) -> None:
        self.cluster, self.transport = cluster, transport
        self.remarks: list[str] = []
        self.servers = [Server.allocate(f"mp-{i}", L1_PROMPTS, ports) for i in range(3)]
        self._release, self._ports = release, ports
        self._prompts = count(1)
        self._pids: dict[str, int] = {}
        self._forks: Process | None = None
        self._forks_lock = threading.Lock()

    def start(self) -> None:
        env = {**self._release.env(), "UCX_TLS": "tcp,sm,self", "UCX_NET_DEVICES": "lo"}  # keeps P2P on loopback
        command = [self._release.python, os.path.join(INSIDE, "mp_forks.py")]
        self._forks = Process("mp", command, self._path("mp.log"), env, self.cluster.run_dir, answers=True)
        self.cluster.start()
        self._forks.answer(START)
        for i in range(len(self.servers)):
            self.launch(i)

    def close(self) -> None:
        """Does nothing: the caller ends all processes of the run."""

    def launch(self, i: int) -> None:
        """Starts server i and its engine, and waits for its registration."""
        server = self.servers[i]
        if self.transport == "grpc":
            server = self.servers[i] = replace(server, engine_port=self._ports.take())
        coordinator = self.cluster.relay if i == 0 else self.cluster.replicas[i]
        disk = json.dumps({"type": "fs", "base_path": self._path(server.name + "-disk")})
        arguments = [*server.arguments(url(coordinator.endpoint)), "--transport", self.transport, "--l2-adapter", disk]
        self._pids[server.name] = self._command("start", server, self._path(server.name + ".log"), arguments)
        wait_until(f"{server.name} is ready", lambda: server.http.status_of("/healthcheck") == 200, START)
        scheme = "grpc" if self.transport == "grpc" else "tcp"
        self._command("engine", server, f"{scheme}://127.0.0.1:{server.engine_port}", CHUNK_KIB)
        wait_until(f"{server.name} is registered", lambda: self.listing(server), TIMEOUT_SECONDS)

    def send_signal(self, server: Server, number: int) -> None:
        os.kill(self._pids[server.name], number)

    def wait_for_exit(self, server: Server) -> None:
        """Waits until a server has ended. Unlike the command "end", this lets the engines go on meanwhile."""
        def is_zombie() -> bool:
            with open(f"/proc/{self._pids[server.name]}/stat") as stat:
                return stat.read().rpartition(")")[2].split()[0] == "Z"

        wait_until(f"{server.name} has ended", is_zombie, TIMEOUT_SECONDS)
        self._command("end", server, "SIGKILL")  # only reaps it

    def others(self, server: Server) -> list[Server]:
        return [other for other in self.servers if other.name != server.name]

    def listing(self, server: Server) -> dict[str, Any]:
        """Returns the server's entry in GET /instances, or an empty dictionary."""
        return next((entry for entry in self.get("/instances")["instances"] if entry["instance_id"] == server.name), {})

    def get(self, path: str) -> Any:
        return self.cluster.endpoint.request("GET", path)[1]

    def store(self, server: Server) -> int:
        """Has the server's engine store a new prompt, and returns its number."""
        prompt = next(self._prompts)
        if self._engine("store", server, prompt) != PROMPT_TOKENS:
            raise RuntimeError(f"{server.name} did not store prompt {prompt}")
        return prompt

    def hits(self, server: Server, prompt: int) -> bool:
        """Reports whether the server's engine reads a prompt in full and with the right content."""
        return bool(self._engine("retrieve", server, prompt) == PROMPT_TOKENS)

    @contextmanager
    def looking_up(self, servers: list[Server]) -> Iterator[list[float]]:
        """Keeps engines busy with lookups that miss, so that their servers ask all peers, and collects the durations."""
        seconds: list[float] = []
        done = threading.Event()

        def look_up() -> None:
            tokens = prompt_tokens(0)
            while not done.wait(LOOKUP_INTERVAL_SECONDS):
                for server in servers:
                    with self._forks_lock:
                        began = time.monotonic()
                        self._send("retrieve", server, tokens.start, tokens.stop, "")
                        seconds.append(time.monotonic() - began)

        with ThreadPoolExecutor(1) as pool:
            lookups = pool.submit(look_up)
            try:
                yield seconds
            finally:
                done.set()
            lookups.result()

    def p2p_timeouts(self) -> int:
        """Returns how often the servers have logged that a P2P peer did not respond."""
        total = 0
        for server in self.servers:
            with open(self._path(server.name + ".log"), errors="replace") as log:
                total += sum("P2P" in line and "timed out" in line for line in log)
        return total

    def files(self) -> int:
        """Returns the number of files on all disks."""
        return sum(len(names) for server in self.servers for _, _, names in os.walk(self._path(server.name + "-disk")))

    def _path(self, name: str) -> str:
        return os.path.join(self.cluster.run_dir, name)

    def _engine(self, command: str, server: Server, prompt: int) -> Any:
        tokens = prompt_tokens(prompt)
        return self._command(command, server, tokens.start, tokens.stop, "")

    def _command(self, command: str, server: Server, *arguments: Any) -> Any:
        with self._forks_lock:
            return self._send(command, server, *arguments)

    def _send(self, command: str, server: Server, *arguments: Any) -> Any:
        """Sends a command to inside/mp_forks.py and returns the response. The caller holds the lock."""
        assert self._forks
        self._forks.tell(json.dumps([command, server.name, *arguments]))
        return json.loads(self._forks.answer(TIMEOUT_SECONDS))
