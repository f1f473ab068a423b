"""Three replicas of kvctrld for both planes, with a simulated engine and MP server that have a prompt."""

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


class Replicas:
    def __init__(self) -> None:
        self.directory = tempfile.TemporaryDirectory()
        ports = Ports()
        self.ports = [{name: ports.take() for name in ("rest", "coordinator", "peer", "pull", "reply", "heartbeat")} for _ in range(3)]
        self.engines, self.servers = (
            [f"http://127.0.0.1:{replica[name]}" for replica in self.ports] for name in ("rest", "coordinator")
        )
        self.running = [self.start(i) for i in range(3)]
        of = {name: ",".join(f"127.0.0.1:{replica[name]}" for replica in self.ports) for name in ("pull", "reply")}
        self.run("engines", "simulate", "--name", "vllm-", "--pull", of["pull"], "--reply", of["reply"], *self.fleet())
        self.run("servers", "simulate", "--mp", "--coordinator", ",".join(self.servers), *self.fleet())

    def fleet(self) -> list[str]:
        return ["--prompt", f"0..{len(PROMPT) - 1}", "--instances", "1", "--rate", "-1", "--ip", "127.0.0.1"]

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
        return Process(name, [BINARY, *arguments], os.path.join(self.directory.name, name + ".log"), env, self.directory.name)

    def close(self) -> None:
        end_all()
        self.directory.cleanup()
