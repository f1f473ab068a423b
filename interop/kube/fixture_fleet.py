"""Test fixture for steps_fleet.py. It runs inside the cluster of cluster.sh."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TypeVar

from acceptance.traffic import Traffic
from kube.api import NAMESPACE_PATH, Client, Resource
from kube.manual import documented
from kube.operator import build_daemon_set
from kube.servers import L1_SIZE_GB, GPUNode, adapt_to_cpu, cpu_values, is_ready
from processes import Process, wait_until

T = TypeVar("T")

CLUSTER_SCRIPT = os.path.join(os.path.dirname(os.path.abspath(__file__)), "cluster.sh")
TIMEOUT_SECONDS = 300
POLL_SECONDS = 2


class FleetFixture:
    def __init__(self, root: str, venv: str, run_dir: str) -> None:
        self.remarks: list[str] = []
        self.root = root
        self.home = Path(run_dir, "cluster")
        # The commands run in a copy, so that the files that they write stay out of the repository.
        self.clone = Path(run_dir, "clone")
        shutil.copytree(Path(root, "deploy"), self.clone / "deploy", dirs_exist_ok=True)
        self.api = Client(str(self.home), str(self.clone))
        self.cpu_values = cpu_values(venv)
        self.nodes = [GPUNode(f"node-{n}", self.api, self.home) for n in (1, 2, 3)]
        self.busy_nodes = self.nodes[:2]  # The third never has an engine.
        self.faults: set[str] = set()  # failed requests, and problems during planned changes
        self.traffic = Traffic(self.faults.add)

    def close(self) -> None:
        self.traffic.stop()

    def wait(self, what: str, condition: Callable[[], T]) -> T:
        return wait_until(what, condition, TIMEOUT_SECONDS, interval=POLL_SECONDS)

    def background(self, name: str, command: str) -> Process:
        log = self.home / f"{name}.log"
        log.unlink(missing_ok=True)
        return Process(name, ["sh", "-c", command], str(log), self.api.env, str(self.clone))

    def admin(self, commands: str) -> str:
        """Runs commands after the guide's two commands that forward the ports and configure the CLI."""
        forward, configure = documented("port-forward").splitlines()
        process = self.background("port-forward", forward.removesuffix("&"))
        try:
            wait_until("the ports are forwarded", lambda: "-> 9300" in process.log(), TIMEOUT_SECONDS, process)
            return self.api.shell(f"{configure}\n{commands}")
        finally:
            process.kill()
            Process.started.remove(process)

    def replicas(self) -> list[Resource]:
        """Returns the pods of the ready replicas."""
        pods = self.api.list(f"{NAMESPACE_PATH}/pods", {"app.kubernetes.io/name": "kvctrl"})
        return [pod for pod in pods if is_ready(pod)]

    def status(self) -> Resource:
        def ask() -> Resource:
            for pod in self.replicas():
                command = f"kubectl exec {pod['metadata']['name']} -- kvctrld status --json || true"
                with contextlib.suppress(ValueError):  # The pod has just stopped.
                    return dict(json.loads(self.api.shell(command)))
            return {}

        return self.wait("a replica reports its status", ask)

    def problems(self) -> list[str]:
        """Returns the problems, without notices, that kvctrld status reports."""
        problems = self.status().get("problems") or []
        return sorted(f"{problem['code']}: {problem['detail']}" for problem in problems if problem["urgent"])

    @contextlib.contextmanager
    def undisturbed(self) -> Iterator[None]:
        """Surrounds a planned change, during which every problem counts as a fault."""
        done = threading.Event()

        def watch() -> None:
            while not done.wait(POLL_SECONDS):
                self.faults.update(self.problems())

        with ThreadPoolExecutor() as pool:
            watcher = pool.submit(watch)
            try:
                yield
            finally:
                done.set()
            watcher.result()

    def take_faults(self) -> list[str]:
        """Waits for further requests, and returns the current problems and the faults since the last call."""
        requests = self.traffic.requests
        self.wait("the engines serve requests", lambda: self.traffic.requests > requests + 3)
        self.remarks.append(f"{self.traffic.requests} requests, slowest lookup {self.traffic.slowest_lookup:.2f} s")
        faults = self.faults.copy()
        self.faults -= faults
        return sorted(faults.union(self.problems()))

    def await_voters(self, count: int) -> list[str]:
        """Waits until the replicas' rollout is complete, and the cluster has that many reachable voters. Returns their IDs."""
        def voters() -> list[str]:
            nodes = self.status()["nodes"]
            healthy = sorted(node["node_id"] for node in nodes if node["voter"] and node.get("reachable"))
            return healthy if len(nodes) == len(healthy) == len(self.replicas()) == count else []

        self.api.shell("kubectl rollout status statefulset/kvctrl")
        return self.wait(f"the cluster has {count} reachable voters", voters)

    def await_servers(self, count: int) -> None:
        self.wait(f"{count} MP servers are registered", lambda: self.status().get("servers") == count)

    def await_recovery(self, servers: int = 3) -> None:
        """Waits for the end of the problems that an outage has caused."""
        self.await_servers(servers)
        self.wait("no problem is left", lambda: not self.problems())

    def await_peer_reads(self) -> None:
        def all_have_read() -> bool:
            return all(self.traffic.has_read_from_peer(node) for node in self.busy_nodes)

        self.wait("each busy server reads from a peer", all_have_read)

    def reconcile_engine(self) -> None:
        """Updates the LMCacheEngine's DaemonSet as the operator would, and waits for its rollout. It runs on one node."""
        daemon_set = build_daemon_set(json.loads(self.api.shell("kubectl get lmcacheengine cache --output=json")))
        pod_spec = daemon_set["spec"]["template"]["spec"]
        adapt_to_cpu(pod_spec, self.cpu_values)
        pod_spec["containers"][0]["args"] += [*self.cpu_values["extraArgs"], f"--l1-size-gb={L1_SIZE_GB}"]
        pod_spec["nodeSelector"] = {"kubernetes.io/hostname": self.nodes[0].name}
        self.api.run("kubectl", "apply", "--server-side", "--filename=-", stdin=json.dumps(daemon_set))
        self.api.shell("kubectl rollout status daemonset/cache")
