"""The procedures of docs/kubernetes.md, with running replicas and real MP servers.

The servers first use the Service, as with the released patch, and then the agent. They share no L2, so a prompt survives a restart only
if the drain hook has copied it to the other server.
"""

from __future__ import annotations

import json
import os
import re
import time
import urllib.request
from typing import Any

from kube_manifests import CHART, RECIPE
from kube_node import NAMESPACE_PATH, NODE_MONITOR_GRACE_SECONDS, NODES, Pod
from script import Script
from stand_jobs import prompt_tokens
from stand_kubernetes import ENGINE_NAME, ENGINES_PATH, KubernetesStand, prompt_arguments

STEPS = Script()
step = STEPS.step

REPLICAS = ["kvctrl-0", "kvctrl-1", "kvctrl-2"]
MOVED = 0
ROUTED = 1
FIRST_SERVER_PROMPTS = range(10, 13)
SECOND_SERVER_PROMPTS = range(20, 23)
SECURE_PROMPTS = range(30, 38)
OPERATOR_SETTINGS = ["spec.coordinator.l2EventReporting", "spec.extraArgs", "--http-host", "--instance-id", "--p2p-advertise-url"]


def quick_start(stand: KubernetesStand) -> list[str]:
    return stand.documented("helm install").splitlines()


@step("install", "the quick start installs the 0.7.0 chart, which a later step upgrades",
      {"at most four commands": True, "voters": REPLICAS, "problems": []})
def _(stand: KubernetesStand) -> Any:
    commands = quick_start(stand)
    stand.remarks.append(f"not run: {commands[0]}")
    stand.shell(commands[1].replace(CHART, stand.manifests.released_chart))
    voters = stand.wait_for_voters(3)
    return lambda: {"at most four commands": len(commands) <= 4, "voters": voters, "problems": stand.problems()}


@step("defaults", "MP servers start with the operator's defaults: the settings that kvctrld status does not name", [])
def _(stand: KubernetesStand) -> Any:
    stand.create_engine({"coordinator": {"url": "http://kvctrl:9300"}})
    stand.reconcile_engine()
    stand.wait_for_servers()
    stand.wait("both servers are registered", lambda: stand.status()["servers"] == len(NODES))
    stand.wait("kvctrl reports the closed HTTP port", lambda: "http_port_unreachable" in stand.problems())
    output = stand.shell("kubectl exec kvctrl-0 -- kvctrld status")
    return [setting for setting in OPERATOR_SETTINGS if setting not in output]


@step("patch", "the released patch connects the servers through the Service", {"servers": list(NODES), "settings still named": [], "problems": []})
def _(stand: KubernetesStand) -> Any:
    old_pods = stand.server_pods()
    stand.shell(stand.documented("kubectl create configmap"))
    stand.shell(quick_start(stand)[2])
    stand.shell(f"kubectl patch lmcacheengine {ENGINE_NAME} --type merge --patch-file {RECIPE}/engine-patch.yaml")
    stand.reconcile_engine()
    first, second = stand.wait_for_servers(replaced=old_pods)
    stand.store(first, [MOVED, *FIRST_SERVER_PROMPTS])
    stand.store(second, SECOND_SERVER_PROMPTS)
    stand.wait_for_peers([first, second])

    def result() -> Any:
        output = stand.shell("kubectl exec kvctrl-0 -- kvctrld status")
        servers = sorted(server["instance_id"] for server in request_json(stand.replica("kvctrl-0"), "/instances")["instances"])
        return {"servers": servers, "settings still named": [name for name in OPERATOR_SETTINGS if name in output], "problems": stand.problems()}

    return result


@step("move", "a prompt moves from node-1 to node-2: the servers that hold it", ["node-2"])
def _(stand: KubernetesStand) -> Any:
    stand.shell("kubectl exec kvctrl-0 -- kvctrld move node-1 node-2 " + " ".join(prompt_arguments(MOVED)))
    return lambda: stand.holders(MOVED)


@step("lost-node", "the node of the replica that receives a server's heartbeats is lost",
      {"silent for longer than the timeout": True, "expired": [], "holders": ["node-2"], "voters": REPLICAS})
def _(stand: KubernetesStand) -> Any:
    lost = stand.replicas_serving(stand.server_pods()[1])[0]
    survivor = next(pod for pod in stand.replicas() if pod is not lost)

    def registrations() -> set[tuple[str, float]]:
        return {(server["instance_id"], server["registration_time"]) for server in request_json(survivor, "/instances")["instances"]}

    def silence() -> float:
        return float(request_json(survivor, "/status")["registry"]["seconds_since_heartbeat"].get("node-2", "nan"))

    before = registrations()
    lost.lose_node()
    time.sleep(NODE_MONITOR_GRACE_SECONDS)
    longest_silence = silence()
    lost.mark_not_ready()
    stand.wait("the heartbeats reach another replica", lambda: silence() < 10)
    expired = sorted(before - registrations())  # an expired server has registered again by now
    stand.remarks.append(f"no heartbeat for {longest_silence:.0f} s")
    holders = stand.holders(MOVED)
    lost.restore_node()
    return {"silent for longer than the timeout": longest_silence > 30, "expired": expired, "holders": holders, "voters": stand.wait_for_voters(3)}


@step("rollout", "the quick start adds the agent, the MP servers restart through the drain hook, and the leader is killed during the first drain",
      {"hook exit codes": [0, 0], "hooks that report success": 2, "misses": [[], []], "servers of each agent": [1, 1], "problems": []})
def _(stand: KubernetesStand) -> Any:
    old_pods = stand.server_pods()
    # Without the agent, a replica's crash loses the events that are on their way to it. The step "agent" covers that case.
    leader = next(pod for pod in stand.replicas() if not any(pod in stand.replicas_serving(server) for server in old_pods))
    make_leader(stand, leader)
    started = time.monotonic()
    stand.shell(quick_start(stand)[3])
    stand.reconcile_engine()
    crash_during_drain(stand, leader, old_pods)
    new_pods = stand.wait_for_servers(replaced=old_pods)
    stand.remarks += [f"{time.monotonic() - started:.0f} s", *(hook_messages(pod)[-1] for pod in old_pods)]
    stand.wait_for_peers(new_pods)
    prompts = [MOVED, *FIRST_SERVER_PROMPTS, *SECOND_SERVER_PROMPTS]
    misses = [stand.misses(pod, prompts) for pod in new_pods]
    return lambda: {"hook exit codes": [pod.hook_exit_code for pod in old_pods], "hooks that report success": sum(map(was_drained, old_pods)),
                    "misses": misses, "servers of each agent": [agent_metric(pod, "kvctrl_agent_servers") for pod in new_pods],
                    "problems": stand.problems()}


@step("discovery", "a rolling upgrade applies the current chart and the llm-d values: the nodes of the engine pods that POST /query returns",
      {"restarted": True, "same cluster": True, "runs the built image": True, "nodes": ["node-2"]})
def _(stand: KubernetesStand) -> Any:
    old_replicas = stand.replicas()
    cluster_id = stand.status()["cluster_id"]
    servers = stand.server_pods()
    for node in NODES:
        container = {"name": "vllm", "image": "vllm", "command": ["sleep", "infinity"]}
        stand.api.request("POST", f"{NAMESPACE_PATH}/pods", {
            "metadata": {"name": f"vllm-{node}", "labels": {"llm-d.ai/guide": "lmcache"}}, "spec": {"nodeName": node, "containers": [container]}})
    # The stand-in for kube-proxy needs no delay, and a shorter one saves 4 s at each later restart of a replica.
    stand.shell(stand.documented("llm-d-kvctrl-values.yaml").strip() + " --set preStopDelaySeconds=1")
    stand.wait_for_voters(3)
    stand.store(servers[1], [ROUTED])
    addresses = {f"{pod.sandbox.ip}:8000": pod.node for pod in stand.kubelet.pods({"llm-d.ai/guide": "lmcache"})}

    def result() -> Any:
        response = request_json(stand.replica("kvctrl-0"), "/query", {"model_name": "m", "token_ids": list(prompt_tokens(ROUTED))})
        return {"restarted": all(pod.deleted and pod.hook_exit_code == 0 for pod in old_replicas),
                "same cluster": stand.status()["cluster_id"] == cluster_id,
                "runs the built image": stand.replica("kvctrl-0").resource["spec"]["containers"][0]["image"] in quick_start(stand)[0].split(),
                "nodes": [addresses.get(address, address) for address, match in response["instances"].items() if match["longest_matched"]]}

    return result


@step("delete", "the MP servers are emptied and deleted at once: the hooks' exit codes", [0, 0])
def _(stand: KubernetesStand) -> Any:
    pods = stand.server_pods()
    for pod in pods:
        stand.servers.command("clear", pod.name)  # with unique chunks, the hooks would wait 30 s for another server
    stand.api.request("DELETE", f"{ENGINES_PATH}/{ENGINE_NAME}")
    stand.api.run("kubectl", "delete", "daemonset", ENGINE_NAME)
    stand.api.run("kubectl", "delete", "pod", "--wait=false", *(pod.name for pod in pods))  # in place of the garbage collector
    stand.wait("the pods are gone", lambda: all(pod.deleted for pod in pods))
    return [pod.hook_exit_code for pod in pods]


@step("secure", "authentication and TLS are enabled", {"same cluster": True, "voters": REPLICAS, "without token": "401", "read token writes": "403"})
def _(stand: KubernetesStand) -> Any:
    cluster_id = stand.status()["cluster_id"]
    stand.shell(stand.documented("kvctrld init"))
    stand.shell(stand.documented("tls.existingSecret"))
    voters = stand.wait_for_voters(3)
    stand.shell("kubectl exec kvctrl-0 -- kvctrld status")
    stand.shell(stand.documented("--token-file /dev/stdin"))
    replica = stand.replica("kvctrl-0")
    without_token = replica.exec(["env", "-u", "KVCTRL_TOKEN", "-u", "LMCACHE_API_KEY", "kvctrld", "status"]).stderr
    read_token = replica.exec(["kvctrld", "transfer"]).stderr
    return {"same cluster": stand.status()["cluster_id"] == cluster_id, "voters": voters,
            "without token": "401" if "401" in without_token else without_token, "read token writes": "403" if "403" in read_token else read_token}


@step("agent", "with a key, TLS and disks, the agents index old files, and a server drains while the target's replica is killed",
      {"old file indexed": True, "hook reports success": True, "misses": []})
def _(stand: KubernetesStand) -> Any:
    stand.create_engine({})
    # The servers run outside their pods' root directories, so the disks must have the same path on the host.
    disks = os.path.join(stand.work_dir, "disks")
    for node in NODES:
        os.makedirs(os.path.join(disks, node))
        with open(os.path.join(disks, node, f"{node}@0x01000100@0@{0:064x}.data"), "w") as file:
            file.write("data")
    with open(os.path.join(stand.root, RECIPE, "engine-patch-agent.yaml")) as file:
        patch = file.read().replace("#disk ", "")
    patch = patch.replace('/var/cache/lmcache"', f'{disks}/$(KVCTRL_INSTANCE_ID)"').replace("/var/cache/lmcache", disks)
    stand.api.run("kubectl", "patch", "lmcacheengine", ENGINE_NAME, "--type=merge", f"--patch={patch}")
    stand.reconcile_engine()
    source, target = stand.wait_for_servers()
    stand.store(source, SECURE_PROMPTS)
    stand.wait_for_peers([source, target])
    stand.wait("the agents have scanned", lambda: all(agent_metric(pod, "kvctrl_agent_files") for pod in (source, target)))
    indexed = all(re.search(r"scanned .* added=[1-9]", pod.log("kvctrl-agent")) for pod in (source, target))
    replica = stand.replicas_connected(target)[0]
    stand.api.run("kubectl", "delete", "pod", "--wait=false", source.name)
    crash_during_drain(stand, replica, [source])
    stand.wait("the drained pod is gone", lambda: source.deleted)
    stand.remarks.append(hook_messages(source)[-1])
    return {"old file indexed": indexed, "hook reports success": was_drained(source), "misses": stand.misses(target, SECURE_PROMPTS)}


@step("scale", "kvctrl scales down to one replica and up again: the voters", [["kvctrl-0"], REPLICAS])
def _(stand: KubernetesStand) -> Any:
    stand.wait_for_voters(3)
    for command in stand.documented("kvctrld leave").splitlines():
        stand.shell(command + " --token-file /dev/stdin <~/kvctrl-cluster/operator/token" if "kvctrld leave" in command else command)
    one = stand.wait_for_voters(1)
    stand.shell("helm upgrade kvctrl deploy/helm/kvctrl --reuse-values --set replicaCount=3")
    return [one, stand.wait_for_voters(3)]


@step("kubectl-scale", "a new release with one replica and a backup volume is scaled without Helm",
      {"voters": REPLICAS, "clusters": 1, "backup": True})
def _(stand: KubernetesStand) -> Any:
    old_replicas = stand.replicas()
    stand.shell("helm uninstall kvctrl && kubectl delete pod,pvc --wait=false -l app.kubernetes.io/name=kvctrl")
    stand.wait("the old pods are gone", lambda: all(pod.deleted for pod in old_replicas))
    stand.shell(quick_start(stand)[1] + " --set replicaCount=1,backup.enabled=true")
    stand.wait_for_voters(1)
    stand.shell("kubectl scale statefulset kvctrl --replicas=3")
    voters = stand.wait_for_voters(3)
    return lambda: {"voters": voters, "clusters": len({request_json(pod, "/admin/status")["cluster_id"] for pod in stand.replicas()}),
                    "backup": bool(stand.replica("kvctrl-0").exec(["ls", "/backup/kvctrl"]).stdout)}


def make_leader(stand: KubernetesStand, replica: Pod) -> None:
    def is_leader() -> bool:
        if stand.status()["leader"]["node_id"] == replica.name:
            return True
        stand.cli("transfer", replica.name)
        return False

    stand.wait(f"{replica.name} is the leader", is_leader)


def crash_during_drain(stand: KubernetesStand, replica: Pod, servers: list[Pod]) -> None:
    """Kills a replica as soon as the hook of one of the servers has logged the start of its drain."""
    stand.wait("a drain hook has started", lambda: any(map(hook_messages, servers)))
    replica.crash()
    if any(map(was_drained, servers)):
        stand.remarks.append("the drain finished before the replica was killed")


def hook_messages(pod: Pod) -> list[str]:
    return [line.partition("kvctrl drain hook: ")[2] for line in pod.log().splitlines() if "kvctrl drain hook: " in line]


def was_drained(pod: Pod) -> bool:
    return any(message.startswith(f"drained {pod.node}:") for message in hook_messages(pod))


def agent_metric(pod: Pod, name: str) -> float:
    """Scrapes a pod's agent from outside the pod."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{pod.sandbox.ip}:9310/metrics", timeout=30) as response:
        return float(re.findall(rf"(?m)^{name} (.*)$", response.read().decode())[0])


def request_json(replica: Pod, path: str, body: Any = None) -> Any:
    """Sends a GET request, or a POST request with the body, to a replica's port for MP servers."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(f"http://{replica.sandbox.ip}:9300{path}", data, {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
        return json.load(response)
