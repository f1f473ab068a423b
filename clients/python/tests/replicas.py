"""Runs three kvctrld replicas with both planes, and a simulated engine and MP server that each hold PROMPT."""

from __future__ import annotations

import os
import sys
import tempfile

REPOSITORY = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "..", "..")
sys.path.insert(0, os.path.join(REPOSITORY, "interop"))

from processes import Ports, Process, end_all, wait_until  # noqa: E402

__all__ = ["BINARY", "PROMPT", "Ports", "Process", "Replicas", "end_all", "wait_until"]

BINARY = os.path.join(REPOSITORY, "bin", "kvctrld")
PROMPT = list(range(1024))
PORT_NAMES = ("rest", "coordinator", "peer", "pull", "reply", "heartbeat")


class Replicas:
    """A running cluster. engines and servers list the replicas' URLs for in-process engines and for MP servers.

    engine_flags are added to those of the engines' simulation.
    """

    def __init__(self, *engine_flags: str) -> None:
        self.directory = tempfile.TemporaryDirectory()
        free_ports = Ports()
        self.ports = []  # the ports of each replica, by name
        for _ in range(3):
            self.ports.append({name: free_ports.take() for name in PORT_NAMES})
        self.engines = [f"http://{address}" for address in self.addresses("rest")]
        self.servers = [f"http://{address}" for address in self.addresses("coordinator")]
        self.running = [self.start(i) for i in range(3)]

        pull = ",".join(self.addresses("pull"))
        reply = ",".join(self.addresses("reply"))
        common_flags = ["--prompt", f"0..{len(PROMPT) - 1}", "--instances", "1", "--rate", "-1", "--ip", "127.0.0.1"]
        self.run("engines", "simulate", "--name", "vllm-", "--pull", pull, "--reply", reply, *common_flags, *engine_flags)
        self.run("servers", "simulate", "--mp", "--coordinator", ",".join(self.servers), *common_flags)

    def addresses(self, port_name: str) -> list[str]:
        return [f"127.0.0.1:{ports[port_name]}" for ports in self.ports]

    def start(self, i: int) -> Process:
        port = self.ports[i]
        flags = {
            "host": "127.0.0.1",
            "port": port["rest"],
            "coordinator-port": port["coordinator"],
            "monitor-ports": f'{{"pull":{port["pull"]},"reply":{port["reply"]},"heartbeat":{port["heartbeat"]}}}',
            "peer-addr": f"127.0.0.1:{port['peer']}",
            "join": ",".join(self.engines),
            "bootstrap-expect": 3,
            "raft-multiplier": 5,  # A busy machine must not change the leader.
            "data-dir": os.path.join(self.directory.name, str(i)),
        }
        return self.run(f"replica-{i}", "serve", *(f"--{name}={value}" for name, value in flags.items()))

    def run(self, name: str, *arguments: str) -> Process:
        env = {k: v for k, v in os.environ.items() if not k.startswith("KVCTRL")}
        log = os.path.join(self.directory.name, name + ".log")
        return Process(name, [BINARY, *arguments], log, env, self.directory.name)

    def close(self) -> None:
        end_all()
        self.directory.cleanup()
