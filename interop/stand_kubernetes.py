"""Test fixture for Kubernetes: a real control plane, a kubelet stand-in, and the commands of docs/kubernetes.md."""

from __future__ import annotations

import json
import os
import re
import shlex
import urllib.request
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from kube_api import CommandError, ControlPlane, Resource
from kube_manifests import Manifests
from kube_network import Network
from kube_node import NAMESPACE, NODES, Kubelet, Pod
from kube_operator import SERVER_COMMAND, SERVER_LABELS, MPServers, build_daemon_set
from processes import wait_until
from release import Release
from stand_jobs import PROMPT_TOKENS, prompt_tokens

T = TypeVar("T")

TIMEOUT_SECONDS = 240  # reached only if the test fails; most waits take a few seconds on an idle machine
ENGINE_NAME = "cache"
ENGINES_PATH = f"/apis/lmcache.lmcache.ai/v1alpha1/namespaces/{NAMESPACE}/lmcacheengines"
REPLICA_LABELS = {"app.kubernetes.io/name": "kvctrl"}
PLACEHOLDERS = {"REGISTRY": "registry.example", "ENGINE": ENGINE_NAME, "DAEMONSET": "own-servers", "NAMESPACE": NAMESPACE}


class KubernetesStand:
    """Runs the processes and sends the requests of steps_kubernetes.py."""

    def __init__(self, root: str, kvctrld: str, release: Release | None, run_dir: str) -> None:
        self.remarks: list[str] = []
        self.root = root
        # The documented commands run in this directory, so that the files that they write stay out of the repository.
        self.work_dir = os.path.join(run_dir, "clone")
        self.api = ControlPlane(run_dir, self.work_dir)
        self.manifests = Manifests(self.api, root, run_dir)
        self._network = Network(run_dir, NAMESPACE)
        self.kubelet = Kubelet(self.api, self._network, kvctrld, run_dir)
        self._release = release
        self._run_dir = run_dir
        self._attached: set[str] = set()  # the names of the MP server pods that have an engine

    def start(self) -> None:
        os.makedirs(self.work_dir)
        os.symlink(os.path.join(self.root, "deploy"), os.path.join(self.work_dir, "deploy"))
        self._network.start()
        if self._release:
            self.servers = MPServers(self._release, self._run_dir)  # imports LMCache in the background
            self.kubelet.launchers[SERVER_COMMAND] = self.servers.launch
        self.api.start()
        self.manifests.prepare()
        self.kubelet.start()

    def close(self) -> None:
        self.kubelet.stop()

    def wait(self, what: str, condition: Callable[[], T]) -> T:
        return wait_until(what, condition, TIMEOUT_SECONDS)

    # Documentation

    def documented(self, text: str) -> str:
        """Returns the first code block of docs/kubernetes.md that contains the text, with its placeholders replaced."""
        with open(os.path.join(self.root, "docs", "kubernetes.md")) as file:
            block = next(block for block in re.findall(r"(?ms)^```\w+\n(.*?)^```", file.read()) if text in block)
        return re.sub(r"\b[A-Z]+\b", lambda match: PLACEHOLDERS.get(match[0], match[0]), block)

    def shell(self, command: str) -> str:
        """Runs a documented command and returns its output. "kubectl exec" needs a kubelet, so the stand-in runs it."""
        exec_match = re.fullmatch(r"kubectl exec (?:-i )?(\S+) -- (.*?)(?: <(\S+))?", command.strip())
        if not exec_match:
            return self.api.run("sh", "-ec", re.sub(r"(?m)^kvctrld\b", shlex.quote(self.kubelet.kvctrld), command))
        name, arguments, input_file = exec_match.groups()
        stdin = self.api.run("sh", "-c", f"cat {input_file}") if input_file else ""
        done = self.replica(name).exec(shlex.split(arguments), stdin)
        if done.returncode:
            raise CommandError(f"{command}: exit code {done.returncode}: {done.stdout}{done.stderr}")
        return done.stdout

    # kvctrl

    def replicas(self) -> list[Pod]:
        return self.kubelet.pods(REPLICA_LABELS)

    def replica(self, name: str) -> Pod:
        return self.wait(f"{name} is ready", lambda: [pod for pod in self.replicas() if pod.name == name and pod.endpoint().ready])[0]

    def cli(self, *arguments: str) -> Any:
        """Runs a kvctrld command in a ready replica, and returns its JSON output, or None if it printed none."""
        pod = self.wait("a replica is ready", lambda: [pod for pod in self.replicas() if pod.endpoint().ready])[0]
        output = pod.exec(["kvctrld", *arguments, "--json"]).stdout
        return json.loads(output) if output.strip() else None

    def status(self) -> Resource:
        status: Resource = self.wait("kvctrld status responds", lambda: self.cli("status"))
        return status

    def wait_for_voters(self, count: int) -> list[str]:
        """Waits until the StatefulSet's rollout is complete and the cluster has that many reachable voters. Returns their IDs."""
        def is_rolled_out() -> bool:
            stateful_set = self.api.request("GET", f"/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/kvctrl")
            status = stateful_set["status"]
            is_current = status.get("observedGeneration") == stateful_set["metadata"]["generation"]
            return is_current and all(status.get(field) == count for field in ("replicas", "updatedReplicas", "readyReplicas"))

        def voters() -> list[str]:
            nodes = self.status()["nodes"]
            healthy = sorted(node["node_id"] for node in nodes if node["voter"] and node.get("reachable"))
            return healthy if len(nodes) == len(healthy) == count else []

        self.wait("the StatefulSet's rollout is complete", is_rolled_out)
        return self.wait(f"the cluster has {count} reachable voters", voters)

    def replicas_serving(self, client: Pod) -> list[Pod]:
        """Returns the replicas to which the Service sends a pod's connections."""
        return [pod for pod in self.replicas() if pod.sandbox.ip in self._network.backend_ips(client.sandbox.ip)]

    def replicas_connected(self, client: Pod) -> list[Pod]:
        """Waits until a pod has a direct connection to a replica's port for MP servers, and returns those replicas."""
        return self.wait("the pod is connected", lambda: [pod for pod in self.replicas() if pod.sandbox.ip in client.sandbox.connected_ips(9300)])

    def problems(self) -> list[str]:
        """Returns the codes of the problems, without notices, that kvctrld status reports."""
        return sorted(problem["code"] for problem in self.status().get("problems") or [] if problem["urgent"])

    def holders(self, prompt: int) -> list[str]:
        """Returns the MP servers on which a lookup finds the whole prompt."""
        response = self.cli("lookup", *prompt_arguments(prompt)) or {}
        return sorted(match["instance_id"] for match in response.get("instances", []) if match["tokens"] == PROMPT_TOKENS)

    # MP servers

    def create_engine(self, spec: Resource) -> None:
        engine = {"apiVersion": "lmcache.lmcache.ai/v1alpha1", "kind": "LMCacheEngine", "metadata": {"name": ENGINE_NAME},
                  "spec": {"l1": {"sizeGB": 1}, **spec}}
        self.api.request("POST", ENGINES_PATH, engine)

    def reconcile_engine(self) -> None:
        """Creates or updates the LMCacheEngine's DaemonSet, as the operator would."""
        daemon_set = build_daemon_set(self.api.request("GET", f"{ENGINES_PATH}/{ENGINE_NAME}"))
        self.api.run("kubectl", "apply", "--server-side", "--validate=strict", "--filename=-", stdin=json.dumps(daemon_set))

    def server_pods(self) -> list[Pod]:
        """Returns the MP server pods. It first connects an engine to each new server, as vLLM on the same node would."""
        pods = self.kubelet.pods(SERVER_LABELS)
        for pod in pods:
            if pod.endpoint().ready and pod.name not in self._attached:
                self.servers.attach_engine(pod)
                self._attached.add(pod.name)
        return pods

    def wait_for_servers(self, replaced: Iterable[Pod] = ()) -> list[Pod]:
        """Waits until each node has an MP server with an engine, and none of the given pods is left. Returns the pods by node."""
        def running() -> list[Pod]:
            pods = self.server_pods()
            return pods if len(pods) == len(NODES) and all(pod.name in self._attached and pod not in replaced for pod in pods) else []

        return self.wait("each node has a new MP server", running)

    def wait_for_peers(self, pods: list[Pod]) -> None:
        """Waits until each MP server has discovered the other servers for P2P."""
        self.wait("each MP server has its P2P peers", lambda: all(len(p2p_peers(pod)) == len(pods) - 1 for pod in pods))

    def store(self, pod: Pod, prompts: Iterable[int]) -> None:
        """Has the pod's engine store the prompts, and waits until kvctrl has indexed the last one."""
        for prompt in prompts:
            if self.servers.engine("store", pod, prompt) != PROMPT_TOKENS:
                raise RuntimeError(f"the MP server on {pod.node} did not store prompt {prompt}")
        self.wait(f"kvctrl has indexed prompt {prompt}", lambda: pod.node in self.holders(prompt))

    def misses(self, pod: Pod, prompts: Iterable[int]) -> list[int]:
        """Returns the prompts that the pod's engine cannot read in full and with the right content."""
        return [prompt for prompt in prompts if self.servers.engine("retrieve", pod, prompt) != PROMPT_TOKENS]


def p2p_peers(pod: Pod) -> list[str]:
    """Returns the P2P peers in an MP server's own status, or an empty list while its HTTP port is closed."""
    api_key = pod.sandbox.environment(pod.resource["spec"]["containers"][0]).get("LMCACHE_API_KEY")
    request = urllib.request.Request(f"http://{pod.sandbox.ip}:8080/status", headers={"Authorization": f"Bearer {api_key}"} if api_key else {})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
            return list(json.load(response)["p2p_peers"])
    except OSError:
        return []


def prompt_arguments(prompt: int) -> list[str]:
    tokens = prompt_tokens(prompt)
    return ["--tokens", f"{tokens.start}..{tokens.stop - 1}", "--model", "m", "--ranks", "2"]
