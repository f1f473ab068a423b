"""The pod network, and stand-ins for the cluster DNS and kube-proxy.

Everything here changes the current network and mount namespaces, so the caller must have created private ones.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import socket
import subprocess
import threading
from dataclasses import dataclass
from typing import Any

API_SERVER_IP = "10.0.0.1"  # an address of the loopback device
SERVICE_RANGE = "10.96.0.0/24"
GATEWAY_IP = "10.244.0.1"
HOSTS_FILE_BYTES = 8192


@dataclass(frozen=True)
class Endpoint:
    """The state of a pod that Services depend on."""

    name: str
    subdomain: str
    ip: str
    labels: dict[str, str]
    ready: bool


def run_ip(commands: list[str], pid: int | None = None) -> None:
    """Runs ip commands in the network namespace of a process, or in the current one."""
    enter = ["nsenter", f"--target={pid}", "--net"] if pid else []
    subprocess.run([*enter, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Network:
    """Connects pods to a bridge, resolves the names of Services through /etc/hosts, and proxies their cluster IPs."""

    def __init__(self, run_dir: str, namespace: str) -> None:
        self._run_dir = run_dir
        self._namespace = namespace
        self._host_numbers = itertools.count(2)
        self._proxies: dict[tuple[str, int], ServiceProxy] = {}

    def start(self) -> None:
        run_ip(["link set lo up", f"address add {API_SERVER_IP}/32 dev lo", f"route add local {SERVICE_RANGE} dev lo",
                # Without a fixed MAC address, the bridge's address would change as pods come and go.
                "link add name pods address 02:00:00:00:00:01 type bridge", f"address add {GATEWAY_IP}/24 dev pods", "link set pods up"])
        # No name server listens on 127.0.0.1, so the lookup of an unknown name fails at once.
        for name, content in {"hosts": "127.0.0.1 localhost\n", "resolv.conf": "nameserver 127.0.0.1\n"}.items():
            path = os.path.join(self._run_dir, name)
            with open(path, "w") as file:
                file.write(content)
            os.chmod(path, 0o644)
            subprocess.run(["mount", "--bind", path, f"/etc/{name}"], check=True)

    def attach(self, pid: int) -> str:
        """Connects the network namespace of a process to the bridge, and returns its new IP address."""
        number = next(self._host_numbers)
        ip = f"10.244.0.{number}"
        run_ip([f"link add name pod{number} type veth peer name eth0 netns {pid}", f"link set pod{number} master pods up"])
        run_ip(["link set lo up", f"address add {ip}/24 dev eth0", "link set eth0 up", f"route add default via {GATEWAY_IP}"], pid)
        return ip

    def set_link(self, ip: str, up: bool) -> None:
        """Connects or disconnects the pod with the given IP address."""
        run_ip([f"link set pod{ip.rpartition('.')[2]} {'up' if up else 'down'}"])

    def update(self, services: list[dict[str, Any]], pods: list[Endpoint]) -> None:
        """Points the names and cluster IPs of the Services to the pods that they select."""
        records = ["127.0.0.1 localhost"]
        for service in services:
            name, spec = service["metadata"]["name"], service["spec"]
            if "selector" not in spec:
                continue
            selected = [pod for pod in pods if spec["selector"].items() <= pod.labels.items()]
            endpoints = [pod for pod in selected if pod.ready or spec.get("publishNotReadyAddresses")]
            if spec["clusterIP"] == "None":
                records += [self._record(pod.ip, name) for pod in endpoints]
                records += [self._record(pod.ip, f"{pod.name}.{name}") for pod in endpoints if pod.subdomain == name]
                continue
            records.append(self._record(spec["clusterIP"], name))
            for port in spec["ports"]:
                address = (spec["clusterIP"], port["port"])
                if address not in self._proxies:
                    self._proxies[address] = ServiceProxy(address)
                self._proxies[address].backends = [(pod.ip, port["targetPort"]) for pod in endpoints]
        # The file is overwritten without truncation, so that a concurrent lookup never reads an empty file.
        with open(os.path.join(self._run_dir, "hosts"), "r+") as file:
            file.write("\n".join(records).ljust(HOSTS_FILE_BYTES, "\n"))

    def backend_ips(self, client_ip: str) -> set[str]:
        """Returns the IP addresses of the pods to which Services send a client's connections."""
        return {proxy.affinity[client_ip][0] for proxy in list(self._proxies.values()) if client_ip in proxy.affinity}

    def _record(self, ip: str, name: str) -> str:
        return f"{ip} {name} {name}.{self._namespace}.svc"


class ServiceProxy:
    """Forwards one port of a Service with ClientIP session affinity. Like kube-proxy, it does not retry a failed connection."""

    def __init__(self, address: tuple[str, int]) -> None:
        self.backends: list[tuple[str, int]] = []
        self.affinity: dict[str, tuple[str, int]] = {}  # client IP -> backend
        self._listener = socket.create_server(address)
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        for count in itertools.count():
            client, (client_ip, _) = self._listener.accept()
            backends = self.backends
            if not backends:
                client.close()
                continue
            if self.affinity.get(client_ip) not in backends:
                self.affinity[client_ip] = backends[count % len(backends)]
            threading.Thread(target=forward, args=(client, self.affinity[client_ip]), daemon=True).start()


def forward(client: socket.socket, backend: tuple[str, int]) -> None:
    with client, contextlib.suppress(OSError), socket.create_connection(backend) as server:
        responses = threading.Thread(target=copy, args=(server, client), daemon=True)
        responses.start()
        copy(client, server)
        responses.join()


def copy(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while data := source.recv(65536):
            destination.sendall(data)
    with contextlib.suppress(OSError):
        destination.shutdown(socket.SHUT_WR)
