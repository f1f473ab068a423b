"""A stand-in for LMCache's operator, and the real MP servers that run in its pods."""

from __future__ import annotations

import json
import os
import signal
import threading
from typing import Any

from engine import INSIDE
from kube_api import Resource
from kube_node import Pod
from processes import START, Process, wait_until
from release import Release
from stand_jobs import CHUNK_KIB, TIMEOUT_SECONDS, prompt_tokens

SERVER_COMMAND = "/opt/venv/bin/lmcache"
SERVER_PORT = 5555
SERVER_LABELS = {
    "app.kubernetes.io/name": "lmcache",
    "app.kubernetes.io/managed-by": "lmcache-operator",
    "app.kubernetes.io/component": "cache-engine",
}
# The only difference from the operator's command line. Without a GPU, P2P needs an L1 that is allocated at startup, so L1 is small.
CPU_ARGUMENTS = ["--no-l1-use-lazy", "--l1-size-gb=0.0625"]


def build_daemon_set(engine: Resource) -> Resource:
    """Returns the DaemonSet of an LMCacheEngine, with the arguments, variables, labels and probes that the operator generates."""
    name, spec = engine["metadata"]["name"], engine["spec"]
    arguments = [
        "--host", "0.0.0.0", "--port", str(SERVER_PORT), "--http-port", "8080", "--l1-size-gb", f"{spec['l1']['sizeGB']:.1f}",
        "--chunk-size", "256", "--max-workers", "1", "--hash-algorithm", "blake3", "--eviction-policy", "LRU",
        "--eviction-trigger-watermark", "0.80", "--eviction-ratio", "0.20", "--prometheus-port", "9090",
    ]
    env: list[Resource] = [{"name": "LMCACHE_LOG_LEVEL", "value": "INFO"}]
    if coordinator := spec.get("coordinator"):
        arguments += ["--coordinator-url", coordinator["url"], "--coordinator-heartbeat-interval", "5", "--coordinator-event-flush-interval", "1"]
        if coordinator.get("l2EventReporting"):
            arguments.append("--coordinator-event-reporting")
        env.append({"name": "LMCACHE_COORDINATOR_ADVERTISE_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}})
    container = {
        "name": "lmcache", "image": "lmcache/vllm-openai", "command": [SERVER_COMMAND, "server"],
        "args": arguments + spec.get("extraArgs", []), "env": env + spec.get("env", []), "volumeMounts": spec.get("volumeMounts", []),
        "readinessProbe": {"tcpSocket": {"port": SERVER_PORT}},
    }
    labels = {**SERVER_LABELS, "app.kubernetes.io/instance": name}
    pod_spec = {"containers": [container], "initContainers": spec.get("initContainers", []), "volumes": spec.get("volumes", [])}
    return {
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod_spec}},
    }


class MPServers:
    """Forks real MP servers into pod sandboxes, and plays one engine for each server. Both use inside/mp_forks.py."""

    def __init__(self, release: Release, run_dir: str) -> None:
        env = {**release.env(), "UCX_TLS": "tcp,self", "UCX_NET_DEVICES": "eth0"}  # keeps P2P on the pod network
        command = [release.python, os.path.join(INSIDE, "mp_forks.py")]
        self._forks = Process("mp", command, os.path.join(run_dir, "mp.log"), env, run_dir, answers=True)
        self._imported = False
        self._lock = threading.Lock()

    def launch(self, pod: Pod, container: Resource) -> ServerProcess:
        """Starts the MP server of a pod."""
        arguments = pod.sandbox.arguments(container)[2:] + CPU_ARGUMENTS
        sandbox = {"pid": pod.sandbox.pid, "env": pod.sandbox.environment(container)}
        return ServerProcess(self, pod.name, self.command("start", pod.name, pod.log_path(container), arguments, sandbox))

    def attach_engine(self, pod: Pod) -> None:
        """Connects a new engine to the pod's MP server."""
        self.command("engine", pod.name, f"tcp://{pod.sandbox.ip}:{SERVER_PORT}", CHUNK_KIB)

    def engine(self, command: str, pod: Pod, prompt: int) -> Any:
        """Has the pod's engine store or retrieve a prompt, and returns the number of tokens."""
        tokens = prompt_tokens(prompt)
        return self.command(command, pod.name, tokens.start, tokens.stop, "")

    def command(self, *words: Any) -> Any:
        with self._lock:
            if not self._imported:
                self._forks.answer(START)
                self._imported = True
            self._forks.tell(json.dumps(words))
            return json.loads(self._forks.answer(TIMEOUT_SECONDS))


class ServerProcess:
    """A forked MP server. The process stays a zombie after it exits, until the "end" command reaps it."""

    def __init__(self, servers: MPServers, name: str, pid: int) -> None:
        self._servers = servers
        self._name = name
        self._pid = pid

    def running(self) -> bool:
        try:
            with open(f"/proc/{self._pid}/stat") as file:
                return file.read().rpartition(") ")[2][0] != "Z"
        except (FileNotFoundError, ProcessLookupError):
            return False

    def terminate(self, seconds: float) -> int:
        os.kill(self._pid, signal.SIGTERM)
        wait_until(f"the MP server of {self._name} has exited", lambda: not self.running(), seconds)
        self.kill()
        return 0

    def kill(self) -> None:
        self._servers.command("end", self._name, "SIGKILL")
