"""Reads the commands and files of docs/mp/vllm.md, and adapts them to a single machine.

Every adaptation is in this file, and one that no longer matches the page is an error.
"""

from __future__ import annotations

import json
import os
import shlex
from dataclasses import dataclass

from real_vllm.manual import NETWORK, ROOT, Page
from real_vllm.model import BLOCK_TOKENS, Model

PAGE = os.path.join(ROOT, "docs", "mp", "vllm.md")

DOCUMENTED_MODEL_PATH = "/models/llama"
SERVED_MODEL = "llama"

REPLICA_HOSTS = [f"{NETWORK}{i}" for i in (1, 2, 3)]
PROXY_HOST = f"{NETWORK}10"
COORDINATOR_PORT = 9300
PEER_PORT = 9400


@dataclass(frozen=True)
class Node:
    """A machine of the recipe that runs one engine and one MP server."""

    server_id: str
    host: str
    # vLLM binds its KV event ports on all addresses, so engines on one machine need different ports.
    events_port: int
    replay_port: int

    @property
    def engine_address(self) -> str:
        return f"{self.host}:8000"

    @property
    def engine_url(self) -> str:
        return f"http://{self.engine_address}"

    @property
    def server_url(self) -> str:
        return f"http://{self.host}:8080"

    @property
    def l2_dir(self) -> str:
        """The MP server's L2 directory, relative to the directory of the test run."""
        return f"{self.server_id}-l2"


NODES = (Node("mp-1", f"{NETWORK}5", 5557, 5657), Node("mp-2", f"{NETWORK}6", 5567, 5667))


class Recipe:
    """The documented commands and files, with loopback addresses and sizes that suit a small model."""

    def __init__(self, model: Model, page_path: str = PAGE) -> None:
        self._model = model
        self._page = Page(page_path)

    def pod_map(self, replica_host: str) -> str:
        return self._page.block("# map.yml", {
            "block_size: 16": f"block_size: {BLOCK_TOKENS}",
            "tcp://*:": f"tcp://{replica_host}:",
            DOCUMENTED_MODEL_PATH: self._model.path,
        })

    def engines_file(self) -> str:
        second = NODES[1]
        return self._page.block("# engines.yml", {
            "10.0.0.6:5557": f"{second.host}:{second.events_port}",
            "10.0.0.6:5657": f"{second.host}:{second.replay_port}",
        })

    def replica(self, name: str, host: str) -> list[str]:
        command = self._page.command("kvctrld serve", {
            f"10.0.0.1:{PEER_PORT}": f"{host}:{PEER_PORT}",
            "map.yml": f"{name}-map.yml",
        })
        return [*command, "--host", host, "--node-id", name, "--data-dir", f"{name}-data"]

    def proxy(self, haproxy: str) -> list[str]:
        return self._page.command("env FRONT_", {"haproxy -f deploy/": f"{shlex.quote(haproxy)} -f {shlex.quote(ROOT)}/deploy/"})

    def mp_server(self, node: Node, l1_chunks: int, p2p: bool, shares_disk: bool = False, has_coordinator: bool = True) -> list[str]:
        command = self._page.command("lmcache server --instance-id", {
            "mp-1": node.server_id,
            "10.0.0.5": node.host,
            "--l1-size-gb 60": f"--l1-size-gb {self._model.gib(l1_chunks)}",
            "/var/cache/lmcache": node.l2_dir,
        })
        if not has_coordinator:
            del command[command.index("--coordinator-advertise-ip"):]
        if shares_disk:
            position = command.index("--l2-adapter") + 1
            command[position] = json.dumps(json.loads(command[position]) | {"base_path": NODES[0].l2_dir, "shared": True})
        command += ["--no-l1-use-lazy"]
        if p2p:
            command += self._page.command("--p2p-advertise-url", {"10.0.0.5": node.host})
        return command

    def engine(self, node: Node) -> list[str]:
        command = self._page.command(f"vllm serve {DOCUMENTED_MODEL_PATH}", {
            DOCUMENTED_MODEL_PATH: shlex.quote(self._model.path),
            "10.0.0.5": node.host,
            "--block-size 16": f"--block-size {BLOCK_TOKENS}",
            "tcp://*:5557": f"tcp://*:{node.events_port}",
            "tcp://*:5657": f"tcp://*:{node.replay_port}",
        })
        return [*command, *self._model.engine_flags()]

    def connector(self, node: Node, options: dict[str, object]) -> list[str]:
        """Returns flags that add options to the engine's documented connector."""
        command = self.engine(node)
        config = json.loads(command[command.index("--kv-transfer-config") + 1])
        config["kv_connector_extra_config"] |= {f"lmcache.mp.{name}": value for name, value in options.items()}
        return ["--kv-transfer-config", json.dumps(config)]

    def router(self, policy: str, port: int) -> list[str]:
        """Returns the documented router command, or for another policy the same command without the flags of kv_aware."""
        command = self._page.command("vllm-router", {
            "--port 30000": f"--port {port}",
            "--policy kv_aware": f"--policy {policy}",
            "--kv-event-block-size 16": f"--kv-event-block-size {BLOCK_TOKENS}",
        })
        if policy != "kv_aware":
            previous_words = ["", *command]
            flags = ("--kv-", "--router-temperature")
            command = [word for previous, word in zip(previous_words, command)
                       if not word.startswith(flags) and not previous.startswith(flags)]
        return [*command, "--prometheus-port", str(port + 1)]
