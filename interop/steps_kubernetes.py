"""The procedures of docs/kubernetes.md on real kubelets, with real MP servers under traffic, and then the operator's recipe."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from functools import partial
from typing import Any

from acceptance.shell import CommandFailed
from kube_api import NAMESPACE_PATH
from kube_manifests import RECIPE, error_of, extract_released_chart
from kube_manual import documented
from kube_servers import CHUNK_KIB, GPUNode
from script import Script
from stand_kubernetes import CLUSTER_SCRIPT, KubernetesStand

STEPS = Script()
step = STEPS.step

REPLICAS = ["kvctrl-0", "kvctrl-1", "kvctrl-2"]
# All replicas must fit on two nodes. In the test, a node has as many cores as the machine.
TEST_VALUES = "--set image.repository=localhost/kvctrld,image.tag=test,resources.requests.cpu=250m,resources.requests.memory=256Mi"
LIMIT_FILES = 128
PURGE = "kvctrld purge --tenant tenant-a --require-verified"
OPERATOR_SETTINGS = ["spec.coordinator.l2EventReporting", "spec.extraArgs", "--http-host"]
KEY_WORKS = {"accepted by the server": True, "another key refused": True, "refused by kvctrl": True}


@step("install", "the quick start, including helm test", {"voters": REPLICAS, "user": "1000", "problems": []})
def _(stand: KubernetesStand) -> Any:
    # These two requests stand in for NVIDIA's GPU Operator.
    stand.api.request("POST", "/apis/node.k8s.io/v1/runtimeclasses", {"metadata": {"name": "nvidia"}, "handler": "runc"})
    stand.api.shell("kubectl label nodes --all nvidia.com/gpu.present=true")
    (stand.home / "kvctrl-values.yaml").write_text(documented("engineKeySecret"))
    (stand.home / "cpu.json").write_text(json.dumps({"mpServers": stand.cpu_values}))
    stand.api.shell(documented("helm install").replace("--wait", f"-f ~/cpu.json {TEST_VALUES} --wait"))
    stand.await_servers(3)
    return {"voters": stand.await_voters(3), "user": stand.api.shell("kubectl exec daemonset/kvctrl-lmcache -- id -u").strip(),
            "problems": stand.problems()}


@step("keys", "the engines' key", KEY_WORKS)
def _(stand: KubernetesStand) -> Any:
    return check_engine_key(stand)


@step("traffic", "engines on two nodes connect as in the guide, and their servers use P2P and their disks: the faults", [])
def _(stand: KubernetesStand) -> Any:
    for node in stand.busy_nodes:
        node.start_engine(stand.cpu_values)
    for node in stand.busy_nodes:
        node.await_engine()
        stand.traffic.add(node)
    stand.await_peer_reads()
    stand.wait("the disks fill", lambda: all(len(node.files()) > LIMIT_FILES for node in stand.busy_nodes))
    return stand.take_faults()


@step("rollout", "an upgrade replaces the servers, which have no drain hook yet", {"replicas kept": 3, "servers kept": 0, "faults": []})
def _(stand: KubernetesStand) -> Any:
    replicas, servers = replica_uids(stand), server_pods(stand)
    with stand.undisturbed():
        stand.api.shell(documented("mpServers.drain.enabled"))
        stand.api.shell("kubectl rollout status daemonset/kvctrl-lmcache")
        stand.await_peer_reads()
    return {"replicas kept": len(replicas & replica_uids(stand)), "servers kept": len(servers & server_pods(stand)), "faults": stand.take_faults()}


@step("limit", "an upgrade sets a limit, and the disks shrink", {"replicas kept": 0, "servers kept": 3, "faults": []})
def _(stand: KubernetesStand) -> Any:
    replicas, servers = replica_uids(stand), server_pods(stand)
    limit = documented("l2.limit=").replace("500GiB", f"{LIMIT_FILES * CHUNK_KIB}KiB")
    with stand.undisturbed():
        stand.api.shell(documented("check-config"))
        stand.api.shell(limit)
        stand.await_voters(3)
        for node in stand.busy_nodes:
            stand.wait(f"{node.name} is at its limit", partial(is_at_limit, node))
    return {"replicas kept": len(replicas & replica_uids(stand)), "servers kept": len(servers & server_pods(stand)), "faults": stand.take_faults()}


@step("purge", "a purge is verified although one node is idle", {"had files": True, "files left": [], "faults": []})
def _(stand: KubernetesStand) -> Any:
    stand.traffic.stop_tenant("tenant-a")
    had_files = any(node.files("tenant-a") for node in stand.nodes)
    with stand.undisturbed():
        stand.admin(PURGE)
    return {"had files": had_files, "files left": [file.name for node in stand.nodes for file in node.files("tenant-a")],
            "faults": stand.take_faults()}


@step("lost-volume", "a replica loses its volume", {"voters": REPLICAS, "faults": []})
def _(stand: KubernetesStand) -> Any:
    stand.api.shell(documented("kubectl delete pvc/data-kvctrl-2"))
    return {"voters": stand.await_voters(3), "faults": stand.take_faults()}


@step("lost-quorum", "two replicas lose their volumes", {"voters": REPLICAS, "quota kept": True, "faults": []})
def _(stand: KubernetesStand) -> Any:
    stand.admin("kvctrld quota tenant-z 1GiB")
    stand.api.shell(documented("peers.json"))
    voters = stand.await_voters(3)
    stand.await_recovery()
    return {"voters": voters, "quota kept": has_quota(stand), "faults": stand.take_faults()}


@step("restore", "all replicas lose their volumes, and a backup is restored", {"quota": [False, True], "faults": []})
def _(stand: KubernetesStand) -> Any:
    stand.admin("kvctrld backup kvctrl.backup")
    stand.api.shell("kubectl delete pvc/data-kvctrl-{0..2} pod/kvctrl-{0..2}")
    stand.await_voters(3)
    before = has_quota(stand)
    stand.admin(documented("kvctrld restore").replace("CLUSTER-ID", stand.status()["cluster_id"]))
    stand.await_recovery()
    return {"quota": [before, has_quota(stand)], "faults": stand.take_faults()}


@step("drain", "a busy server's pod is deleted, and its hook drains it", {"drained": True, "faults": []})
def _(stand: KubernetesStand) -> Any:
    stand.await_peer_reads()
    pod = stand.busy_nodes[1].process_id()
    follower = stand.background("drained-server", f"kubectl logs --follow {pod}")
    stand.wait("the log is open", follower.log)
    with stand.undisturbed():
        stand.api.shell(f"kubectl delete pod {pod} --wait=false")
        stand.wait("the server has stopped", lambda: not follower.running())
        stand.await_peer_reads()
    stand.remarks += re.findall("kvctrl drain hook: (.*)", follower.log())[-1:]
    return {"drained": "drained node-2:" in follower.log(), "faults": stand.take_faults()}


@step("lost-node", "the idle node is removed, along with its replica", {"voters": REPLICAS, "error of a verified purge": "", "problems": []})
def _(stand: KubernetesStand) -> Any:
    for node in stand.busy_nodes:
        stand.traffic.remove(node.name)
    pod = stand.nodes[2].process_id()
    stand.api.shell(f"kubectl label node node-3 nvidia.com/gpu.present- && kubectl wait --for=delete pod/{pod} --timeout=5m")
    lost = [pod["metadata"]["name"] for pod in stand.replicas() if pod["spec"]["nodeName"] == "node-3"]
    subprocess.check_call([CLUSTER_SCRIPT, "stop-node", "3"])
    stand.api.shell("kubectl delete node node-3")
    for name in lost:
        stand.api.shell(documented("kubectl delete pvc/data-kvctrl-2").replace("kvctrl-2", name))
    voters = stand.await_voters(3)
    stand.await_servers(2)
    stand.admin(documented("kvctrld forget"))
    return {"voters": voters, "error of a verified purge": error_of(lambda: stand.admin(PURGE)), "problems": stand.problems()}


@step("scale-down", "kvctrl scales down: the voters", ["kvctrl-0"])
def _(stand: KubernetesStand) -> Any:
    stand.admin(documented("kvctrld leave"))
    return stand.await_voters(1)


@step("discovery", "with the llm-d values, the nodes of the engine pods for which POST /query finds a prompt", ["node-2"])
def _(stand: KubernetesStand) -> Any:
    stand.api.shell(documented("llm-d-kvctrl-values.yaml"))
    stand.await_voters(1)
    stand.nodes[1].ask_engine("serve", [[0, 512]], "")
    engines = stand.api.list(f"{NAMESPACE_PATH}/pods", {"llm-d.ai/guide": "lmcache"})
    nodes = {f"{pod['status']['podIP']}:8000": pod["spec"]["nodeName"] for pod in engines}
    body = json.dumps({"model_name": "m", "token_ids": list(range(512))})

    def matches() -> list[str]:
        response = stand.admin(f"""curl -sSf --cacert "$KVCTRL_CACERT" --oauth2-bearer "$KVCTRL_TOKEN" "$KVCTRL_ADDR/query" \
            -H 'Content-Type: application/json' -d '{body}'""")
        return [nodes.get(address, address) for address, match in json.loads(response)["instances"].items() if match["longest_matched"]]

    return stand.wait("the prompt is found", matches)


@step("scale-up", "kvctrl scales up without Helm: the voters", REPLICAS)
def _(stand: KubernetesStand) -> Any:
    stand.api.shell("kubectl scale statefulset kvctrl --replicas=3")
    return stand.await_voters(3)


@step("defaults", "the released chart and a server with the operator's defaults: the settings that kvctrld status does not name", [])
def _(stand: KubernetesStand) -> Any:
    stand.api.shell("helm uninstall kvctrl; kubectl delete pod,pvc,secret --all --grace-period=1")
    shutil.rmtree(stand.nodes[0].disk)
    stand.api.shell(f"helm install kvctrl {extract_released_chart(stand.root, str(stand.home))} {TEST_VALUES},backup.enabled=true")
    stand.api.define("LMCacheEngine", "lmcache.lmcache.ai/v1alpha1")
    stand.api.request("POST", "/apis/lmcache.lmcache.ai/v1alpha1/namespaces/default/lmcacheengines", {
        "apiVersion": "lmcache.lmcache.ai/v1alpha1", "kind": "LMCacheEngine", "metadata": {"name": "cache"},
        "spec": {"l1": {"sizeGB": 1}, "coordinator": {"url": "http://kvctrl:9300"}}})
    stand.reconcile_engine()
    stand.await_voters(3)
    stand.wait("kvctrl reports the closed HTTP port", lambda: "http_port_unreachable" in str(stand.problems()))
    output = stand.api.shell("kubectl exec kvctrl-0 -- kvctrld status")
    return [setting for setting in OPERATOR_SETTINGS if setting not in output]


@step("secure", "an upgrade to the current chart enables authentication and TLS", {"same cluster": True, "read token refused": True, "backup": True})
def _(stand: KubernetesStand) -> Any:
    cluster_id = stand.status()["cluster_id"]
    stand.api.shell(documented("kvctrld init").partition("helm install")[0])
    stand.api.shell(documented("tls.existingSecret="))
    stand.await_voters(3)
    return {"same cluster": stand.status()["cluster_id"] == cluster_id,
            "read token refused": "403" in error_of(lambda: stand.api.shell("kubectl exec kvctrl-0 -- kvctrld transfer")),
            "backup": bool(stand.api.shell("kubectl exec kvctrl-0 -- ls /backup/kvctrl"))}


@step("operator", "the operator's patch adds the agent, a disk and both keys",
      {**KEY_WORKS, "owner of the disk": 1000, "error of a verified purge": ""})
def _(stand: KubernetesStand) -> Any:
    patch = stand.clone / RECIPE / "engine-patch-agent.yaml"
    patch.write_text(re.sub("#(disk|keys) ", "", re.sub("REGISTRY/.*", "localhost/kvctrld:test", patch.read_text())))
    stand.api.shell(documented("engine-patch-agent.yaml"))
    stand.api.shell(documented("restartedAt"))
    stand.reconcile_engine()
    stand.await_recovery(servers=1)
    return {**check_engine_key(stand), "owner of the disk": stand.nodes[0].disk.stat().st_uid,
            "error of a verified purge": error_of(lambda: stand.admin(PURGE))}


def check_engine_key(stand: KubernetesStand) -> dict[str, bool]:
    key = stand.home / "kvctrl-cluster/private/engine.key"

    def server_error(key: str) -> str:
        try:
            stand.nodes[0].get("/status", key)
        except CommandFailed as why:
            return str(why)
        return ""

    return {"accepted by the server": not server_error(key.read_text().strip()), "another key refused": "401" in server_error("another"),
            "refused by kvctrl": "401" in error_of(lambda: stand.admin(f"kvctrld instances --token-file {key}"))}


def is_at_limit(node: GPUNode) -> bool:
    return LIMIT_FILES / 2 < len(node.files()) <= LIMIT_FILES


def has_quota(stand: KubernetesStand) -> bool:
    return "tenant-z" in stand.admin("kvctrld quota")


def replica_uids(stand: KubernetesStand) -> set[str]:
    return {pod["metadata"]["uid"] for pod in stand.replicas()}


def server_pods(stand: KubernetesStand) -> set[str]:
    return {node.process_id() for node in stand.nodes}
