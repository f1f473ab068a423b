"""The recommended deployment: three replicas, GPU nodes with an agent each, and Prometheus."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from typing import Any

from acceptance import audit, commands
from acceptance.machines import CLUSTER_DIR, WORKSTATION, Machine, Machines
from acceptance.nodes import Node
from acceptance.traffic import Traffic
from acceptance.watch import Watch
from processes import wait_until
from release import Release

SMALL_NODE = "mp-1"
SMALL_DISK_MIB = 136  # slightly more than two L1s


class Fleet:
    def __init__(self, machines: Machines, release: Release, logs: str) -> None:
        self.began = time.monotonic()
        self.machines = machines
        self.workstation = machines[WORKSTATION]
        self.watch = Watch(self.workstation)
        self.traffic = Traffic(self.watch.report)
        self.replicas = [1, 2, 3]  # the numbers of their machines
        self.nodes: dict[str, Node] = {}
        self._release = release
        self._logs = logs

    def type(self, text: str) -> str:
        """Runs commands in the operator's shell."""
        output = self.machines.type(text)
        print(output, end="", flush=True)
        return output

    def query(self, command: str) -> Any:
        """Returns the JSON output of a kvctrld command."""
        return json.loads(self.workstation.run(f". {CLUSTER_DIR}/operator/env; kvctrld {command} --json"))

    def expect(self, what: str, condition: Callable[[], object], seconds: float = 120) -> None:
        wait_until(what, condition, seconds, interval=1)

    def expect_signal(self, signal: str, seconds: float) -> None:
        self.expect(signal, lambda: self.watch.has_seen(signal), seconds)

    def install_replicas(self) -> None:
        """Follows the first two steps of the installation."""
        for number in self.replicas:
            self.machines.boot(number)
        self.machines.follow(commands.INSTALL_CLI)
        self.type(commands.INIT)
        self.machines.follow(commands.SET_UP_REPLICAS)
        self.machines.follow(commands.CHECK_REPLICAS)

    def add_nodes(self, *names: str) -> None:
        """Sets up GPU nodes as docs/mp/install.md does, starts their servers, and sends them traffic."""
        for name in names:
            node = Node(name, commands.NODES[name], self.machines, self._release, self._logs)
            self.nodes[name] = node
            if name == SMALL_NODE:
                node.mount_small_disk(SMALL_DISK_MIB)
            self.machines.type(commands.SET_UP_AGENT[name])
            node.start()
        for name in names:
            self.nodes[name].await_engine()
            self.traffic.add(self.nodes[name])
        self.await_servers()

    def await_servers(self) -> None:
        """Waits until every server has all the others as P2P peers, and has read from one."""
        def is_ready(node: Node) -> bool:
            return self.traffic.has_read_from_peer(node) and len(node.get("/status")["p2p_peers"]) == len(self.nodes) - 1
        self.expect("all servers to read from their peers", lambda: all(map(is_ready, self.nodes.values())), 300)

    def inspect(self) -> None:
        """Reports the ERROR lines in the logs, lost events, and any difference between the index and the running servers' disks."""
        replica_machines = [self.machines[number] for number in self.replicas]
        node_machines = [node.machine for node in self.nodes.values()]
        for machine in replica_machines + node_machines:
            self.watch.read_logs(machine)
        for node in self.nodes.values():
            if not node.is_running():
                continue
            differences = audit.lasting_differences(self.workstation, node)
            if differences:
                detail = f"{len(differences)} files on {node.name}, such as {min(differences)}"
                self.watch.report("index differs from the disk", detail)
        for name, stream in audit.get(self.workstation, "/status")["ingest"]["streams"].items():
            if stream["gap_detected"] or stream["missing_batches"] or stream["events_dropped"]:
                self.watch.report(f"lost events of {name}", json.dumps(stream))

    def memory(self) -> dict[str, float]:
        """Returns the resident MiB of each replica and agent."""
        memory = {}
        for number in self.replicas:
            memory[f"n{number}"] = _resident_mib(self.machines[number], "kvctrld")
        for name, node in self.nodes.items():
            memory[f"agent of {name}"] = _resident_mib(node.machine, "kvctrld-agent")
        return memory

    def close(self) -> None:
        """Stops the traffic and the polls, and saves each machine's journal."""
        self.traffic.stop()
        self.watch.stop()
        for machine in self.machines.all():
            with open(os.path.join(self._logs, f"{machine.address}.log"), "w", encoding="utf-8") as file:
                file.write(machine.run("journalctl -q -o short-precise"))


def _resident_mib(machine: Machine, unit: str) -> float:
    pid = machine.unit(unit, "MainPID")
    kib = int(machine.run(f"awk '/^VmRSS/ {{ print $2 }}' /proc/{pid}/status"))
    return kib / 1024
