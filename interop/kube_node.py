"""A stand-in for the scheduler and the kubelets: it runs the pods of one namespace as local processes."""

from __future__ import annotations

import contextlib
import http.client
import os
import socket
import ssl
import subprocess
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from typing import Protocol

from kube_api import COMMAND_TIMEOUT_SECONDS, APIError, ControlPlane, Resource
from kube_network import Endpoint, Network
from kube_sandbox import Sandbox
from processes import Process

NAMESPACE = "default"
NAMESPACE_PATH = f"/api/v1/namespaces/{NAMESPACE}"
NODES = {"node-1": "10.1.0.1", "node-2": "10.1.0.2"}
SYNC_INTERVAL_SECONDS = 0.3
RESTART_DELAY_SECONDS = 3
NODE_MONITOR_GRACE_SECONDS = 50  # the default of kube-controller-manager
PROBE_TIMEOUT_SECONDS = 10  # longer than in a pod spec, because the test must pass on a busy machine
MERGE_PATCH = "application/merge-patch+json"


class Container(Protocol):
    """The main process of a container."""

    def running(self) -> bool: ...

    def terminate(self, seconds: float) -> int: ...

    def kill(self) -> None: ...


# A Launcher starts a container of a pod.
Launcher = Callable[["Pod", Resource], Container]


def launch_command(pod: Pod, container: Resource) -> Container:
    """Starts the container's command in the pod's sandbox."""
    command = pod.sandbox.command(container, pod.sandbox.arguments(container))
    return Process(f"{pod.name}/{container['name']}", command, pod.log_path(container), None, pod.directory)


class Pod:
    """The lifecycle of one pod: start, probes, restarts, the preStop hook and termination."""

    def __init__(self, kubelet: Kubelet, resource: Resource) -> None:
        self._kubelet = kubelet
        self.resource = resource
        self.name: str = resource["metadata"]["name"]
        self.node: str = resource["spec"]["nodeName"]
        self.directory = os.path.join(kubelet.run_dir, "pods", f"{self.name}-{resource['metadata']['uid'][:8]}")
        self.sandbox = Sandbox(kubelet.api, resource, self.directory, os.path.join(kubelet.run_dir, "claims"))
        self.ready = False
        self.terminating = threading.Event()
        self.hook_exit_code: int | None = None
        self.deleted = False
        self._node_is_lost = False
        self._main: Resource = resource["spec"]["containers"][0]
        self._process: Container | None = None

    def log_path(self, container: Resource) -> str:
        return os.path.join(self.directory, container["name"] + ".log")

    def log(self, container: str = "") -> str:
        """Returns the log of a container, by default the main one."""
        with contextlib.suppress(FileNotFoundError), open(self.log_path({"name": container} if container else self._main), errors="replace") as file:
            return file.read()
        return ""

    def exec(self, arguments: list[str], stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command in the main container, like kubectl exec."""
        command = self.sandbox.command(self._main, arguments)
        with tempfile.TemporaryFile("w+") as input_file:
            os.fchmod(input_file.fileno(), 0o644)  # a container runtime also lets the container's user open /dev/stdin
            input_file.write(stdin)
            input_file.seek(0)
            return subprocess.run(command, stdin=input_file, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_SECONDS)

    def crash(self) -> None:
        """Kills the main container, which then restarts."""
        assert self._process
        self._process.kill()

    def lose_node(self) -> None:
        """Cuts the pod off together with its kubelet. No probe result arrives, so the pod stays in its Services."""
        self._node_is_lost = True
        self._kubelet.network.set_link(self.sandbox.ip, up=False)

    def mark_not_ready(self) -> None:
        """Does what the node controller does once a node has been lost for NODE_MONITOR_GRACE_SECONDS."""
        self._report(ready=False)

    def restore_node(self) -> None:
        self._kubelet.network.set_link(self.sandbox.ip, up=True)
        self._node_is_lost = False

    def endpoint(self) -> Endpoint:
        return Endpoint(name=self.name, subdomain=self.resource["spec"].get("subdomain", ""), ip=self.sandbox.ip,
                        labels=self.resource["metadata"].get("labels", {}), ready=self.ready and not self.terminating.is_set())

    def run(self) -> None:
        """Runs the pod until it is deleted."""
        self.sandbox.start(self._kubelet.network, self._kubelet.kvctrld)
        self._report(ready=False)
        sidecars = [launch_command(self, container) for container in self.resource["spec"].get("initContainers", [])]
        launch = self._kubelet.launchers.get(self._main["command"][0], launch_command)
        while not self.terminating.is_set():
            self._process = launch(self, self._main)
            self._supervise(self._process)
            self.terminating.wait(RESTART_DELAY_SECONDS)
        if self._kubelet.stopping.is_set():
            return
        self._terminate(sidecars)
        self.sandbox.stop()
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.resource["metadata"]["uid"]}}
        self._kubelet.api.request("DELETE", f"{NAMESPACE_PATH}/pods/{self.name}", options)
        self.deleted = True

    def _supervise(self, process: Container) -> None:
        """Reports the container's readiness until it exits or the pod is deleted."""
        started = False
        while process.running():
            started = started or self._probe("startupProbe")
            ready = started and self._probe("readinessProbe")
            if ready != self.ready and not self._node_is_lost:
                self._report(ready)
            if self.terminating.wait(SYNC_INTERVAL_SECONDS):
                return
        self._report(ready=False)

    def _terminate(self, sidecars: list[Container]) -> None:
        deadline = time.monotonic() + self.resource["spec"]["terminationGracePeriodSeconds"]
        if self._process and self._process.running():
            if hook := self._main.get("lifecycle", {}).get("preStop"):
                timeout = deadline - time.monotonic()
                self.hook_exit_code = self.sandbox.run_hook(self._main, hook["exec"]["command"], self.log_path(self._main), timeout)
            self._process.terminate(deadline - time.monotonic())
        for sidecar in sidecars:
            sidecar.terminate(deadline - time.monotonic())

    def _probe(self, kind: str) -> bool:
        probe = self._main.get(kind)
        if not probe:
            return True
        if "exec" in probe:
            return self.exec(probe["exec"]["command"]).returncode == 0
        try:
            if "tcpSocket" in probe:
                socket.create_connection((self.sandbox.ip, probe["tcpSocket"]["port"]), PROBE_TIMEOUT_SECONDS).close()
                return True
            return http_get(self.sandbox.ip, probe["httpGet"]) < 400
        except (OSError, http.client.HTTPException):
            return False

    def _report(self, ready: bool) -> None:
        self.ready = ready
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        status = {
            "phase": "Running", "podIP": self.sandbox.ip, "podIPs": [{"ip": self.sandbox.ip}], "hostIP": NODES[self.node],
            "conditions": [{"type": "Ready", "status": str(ready), "lastTransitionTime": now}],
        }
        self._kubelet.api.request("PATCH", f"{NAMESPACE_PATH}/pods/{self.name}/status", {"status": status}, MERGE_PATCH)


def http_get(ip: str, action: Resource) -> int:
    """Sends the request of an httpGet probe and returns the status. Like the kubelet, it does not verify certificates."""
    connection = http.client.HTTPConnection(ip, action["port"], timeout=PROBE_TIMEOUT_SECONDS)
    if action["scheme"] == "HTTPS":
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        connection = http.client.HTTPSConnection(ip, action["port"], timeout=PROBE_TIMEOUT_SECONDS, context=context)
    with contextlib.closing(connection):
        connection.request("GET", action["path"])
        return connection.getresponse().status


class Kubelet:
    """Schedules and runs the pods of the default namespace. Pods in other namespaces stay pending."""

    def __init__(self, api: ControlPlane, network: Network, kvctrld: str, run_dir: str) -> None:
        self.api = api
        self.network = network
        self.kvctrld = kvctrld
        self.run_dir = run_dir
        self.launchers: dict[str, Launcher] = {}  # by the first word of a container's command
        self.stopping = threading.Event()
        self._pods: dict[str, Pod] = {}  # by UID
        self._errors: list[str] = []

    def start(self) -> None:
        for node in NODES:
            self.api.request("POST", "/api/v1/nodes", {"metadata": {"name": node}})
        self._spawn(self._sync_until_stopped)

    def stop(self) -> None:
        """Stops managing the pods. The caller ends their processes."""
        self.stopping.set()
        for pod in self.pods():
            pod.terminating.set()

    def pods(self, labels: dict[str, str] | None = None) -> list[Pod]:
        """Returns the existing pods with these labels, sorted by node and name. Raises the first error of any pod."""
        if self._errors and not self.stopping.is_set():
            raise RuntimeError(f"the kubelet stand-in failed: {self._errors[0]}")
        pods = [pod for pod in list(self._pods.values()) if not pod.deleted and (labels or {}).items() <= pod.endpoint().labels.items()]
        return sorted(pods, key=lambda pod: (pod.node, pod.name))

    def _sync_until_stopped(self) -> None:
        while not self.stopping.wait(SYNC_INTERVAL_SECONDS):
            for resource in self.api.list(f"{NAMESPACE_PATH}/pods"):
                self._sync_pod(resource)
            endpoints = [pod.endpoint() for pod in self.pods() if pod.sandbox.ip]
            self.network.update(self.api.list(f"{NAMESPACE_PATH}/services"), endpoints)

    def _sync_pod(self, resource: Resource) -> None:
        metadata = resource["metadata"]
        if "nodeName" not in resource["spec"]:
            binding = {"metadata": {"name": metadata["name"], "uid": metadata["uid"]}, "target": {"name": choose_node(resource)}}
            with contextlib.suppress(APIError):  # the pod may have been deleted; otherwise the next pass retries
                self.api.request("POST", f"{NAMESPACE_PATH}/pods/{metadata['name']}/binding", binding)
            return
        if metadata["uid"] not in self._pods:
            self._pods[metadata["uid"]] = Pod(self, resource)
            self._spawn(self._pods[metadata["uid"]].run)
        if "deletionTimestamp" in metadata:
            self._pods[metadata["uid"]].terminating.set()

    def _spawn(self, function: Callable[[], None]) -> None:
        def run() -> None:
            try:
                function()
            except Exception:
                self._errors.append(traceback.format_exc())

        threading.Thread(target=run, daemon=True).start()


def choose_node(pod: Resource) -> str:
    """Returns the node that a DaemonSet pod requires, or else the first node."""
    required = pod["spec"].get("affinity", {}).get("nodeAffinity", {}).get("requiredDuringSchedulingIgnoredDuringExecution")
    return str(required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0]) if required else next(iter(NODES))
