"""Engines that read from each other on separate machines, each of which is a network namespace with a firewall."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from controllers import Endpoint, Kvctrld
from in_process.fixture_networks import REPLICA, Machine, prepare
from processes import START, CannotHave, Ports, Process, wait_until
from real_vllm.in_process_fixture import CPU
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher, wait_healthy
from real_vllm.model import Model
from real_vllm.outputs import HIT, PROMPT_CHUNKS, Engine, OutputChecker, Prompt
from real_vllm.probes import Probes

TIMEOUT_SECONDS = 6  # lookup_timeout_ms
API_PORT, WORKER_PORT, HANDSHAKE_PORT, REQUEST_PORT = PORTS = 8000, 8500, 8200, 8201  # the same on every machine
SETTINGS = f"""\
lmcache_worker_ports: [{WORKER_PORT}]
p2p_init_ports: [{HANDSHAKE_PORT}]
p2p_lookup_ports: [{REQUEST_PORT}]
lookup_timeout_ms: {1000 * TIMEOUT_SECONDS}
min_retrieve_tokens: {HIT}
"""


@dataclass(frozen=True)
class Node:
    """An engine with a disk, and its machine."""

    engine: Engine
    ip: str
    machine: Machine
    process: Process
    directory: str

    @property
    def name(self) -> str:
        return self.engine.name

    @property
    def probes(self) -> Probes:
        return Probes(self.directory)

    def pids(self) -> list[int]:
        """The fork server starts an engine's processes, so only their directory identifies them."""
        pids = []
        for pid in filter(str.isdigit, os.listdir("/proc")):
            with contextlib.suppress(OSError):  # The process has exited, or belongs to another user.
                if os.readlink(f"/proc/{pid}/cwd") == self.directory:
                    pids.append(int(pid))
        return pids

    def cpu_seconds(self) -> dict[tuple[str, str], float]:
        """Returns the time for which each thread has run, by its ID and its name."""
        threads = [path for pid in self.pids() for path in Path(f"/proc/{pid}/task").iterdir()]
        return {(thread.name, (thread / "comm").read_text().strip()): int((thread / "schedstat").read_text().split()[0]) / 1e9
                for thread in threads}

    def sockets(self) -> int:
        count = 0
        for path in [path for pid in self.pids() for path in Path(f"/proc/{pid}/fd").iterdir()]:
            with contextlib.suppress(FileNotFoundError):
                count += os.readlink(path).startswith(("socket:", "anon_inode:[eventfd]"))  # An idle ZeroMQ socket has only the latter.
        return count

    @contextlib.contextmanager
    def frozen(self) -> Iterator[None]:
        pids = self.pids()
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)

    @contextlib.contextmanager
    def firewall(self, rule: str) -> Iterator[None]:
        """Applies an iptables rule to the packets that arrive for NIXL, which has none of the configured ports."""
        self._iptables(f"-A INPUT -p tcp -m multiport --ports {','.join(map(str, PORTS))} -j ACCEPT")
        self._iptables(f"-A INPUT -s {REPLICA} -j ACCEPT")
        self._iptables("-A INPUT -p tcp --tcp-flags RST RST -j ACCEPT")
        self._iptables(f"-A INPUT -i eth0 -p tcp {rule}")
        try:
            yield
        finally:
            self._iptables("-F INPUT")

    def _iptables(self, arguments: str) -> None:
        program = shutil.which("iptables") or shutil.which("/usr/sbin/iptables")
        if not program:
            raise CannotHave("iptables is not installed")
        subprocess.run([*self.machine.enter, program, *arguments.split()], check=True, timeout=START)


class Network:
    """The test's own namespace has the switch and one replica."""

    def __init__(self, launcher: Launcher, outputs: OutputChecker) -> None:
        self._launcher = launcher
        self._outputs = outputs
        self._model = Model(launcher.installation.truncated_model)
        self._nodes: list[Node] = []
        self._ip("link add switch type bridge", f"addr add {REPLICA}/24 dev switch", "link set switch up")
        self.replica = Kvctrld(launcher.installation.kvctrld, None, Endpoint.take(Ports(), REPLICA), launcher.run_dir, "kvctrld-network")
        self.replica.start()

    def add(self, role: str, variables: dict[str, str] | None = None) -> Node:
        number = len(self._nodes) + 2  # The replica has the first address.
        name, ip = f"{role}-{number}", f"{REPLICA.rpartition('.')[0]}.{number}"
        machine = Machine(f"{name}-machine", ["unshare", "--net"], self._launcher.run_dir)
        self._ip(f"link add port{number} type veth peer name eth0 netns {machine.pid}", f"link set port{number} master switch up")
        machine.ip(f"addr add {ip}/24 dev eth0", "link set eth0 up")

        recipe, directory = Recipe(), os.path.join(self._launcher.run_dir, name)
        os.mkdir(directory)
        Probes(directory)
        yaml = recipe.lmcache_yaml(name, self.replica.endpoint, Ports(), self._model, disk=True) + recipe.peer_reads_yaml()
        Path(directory, "lmcache.yaml").write_text(f"{yaml}{SETTINGS}p2p_host: {ip}\n")
        defaults, command = recipe.engine(self._model, self._launcher.installation.versions["lmcache"], API_PORT, has_plugin=not variables)
        variables = defaults | {"UCX_NET_DEVICES": "eth0", "KVCTRL_ENGINE_HOST": ip} | (variables or {})
        process = self._launcher.start(name, [*command, "--host", ip], directory, variables, machine.enter)
        node = Node(Engine(name, f"http://{ip}:{API_PORT}"), ip, machine, process, directory)
        self._nodes.append(node)
        wait_healthy(process, f"{node.engine.url}/health")
        self.held_by(node)  # The first request is slow.
        return node

    def close(self) -> None:
        for node in self._nodes:
            node.process.terminate()
        self.replica.kill()

    def held_by(self, holder: Node, chunks: int = PROMPT_CHUNKS) -> Prompt:
        """Returns a new prompt that kvctrl finds on this engine."""
        prompt = self._outputs.store(holder.engine, "shared", chunks)
        self.wait_holds(holder, prompt)
        return prompt

    def wait_holds(self, node: Node, prompt: Prompt, location: str = CPU) -> None:
        wait_until(f"{node.name} has the {prompt.name} prompt in {location}",
                   lambda: self.post("/lookup", tokens=prompt.tokens)[1]["layout_info"].get(node.name) == [location, prompt.hit])

    def copy(self, prompt: Prompt, source: Node, destination: Node) -> str:
        """Returns the error, which is empty after a success."""
        status, response = self.post("/move?timeout=110s", old_position=[source.name, CPU], new_position=[destination.name, CPU],
                                     tokens=prompt.tokens, copy=True)
        return "" if status == 200 and response["num_tokens"] == prompt.hit else str(response)

    def post(self, path: str, **body: Any) -> tuple[int, Any]:
        status, response = self.replica.endpoint.request("POST", path, body, timeout=120)
        return status, response

    @staticmethod
    def _ip(*commands: str) -> None:
        subprocess.run([prepare(), "-batch", "-"], input="\n".join(commands), text=True, check=True, timeout=START)
