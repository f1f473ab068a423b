"""Runs the procedures of the Kubernetes guides on real kubelets, with real MP servers under traffic.

Each step has an ID, a title and an expected result, and continues with the cluster that the previous step has left.
Three steps start over with the released chart, and test the recipe for LMCache's operator. The last one installs only the controller.

A fault is a failure that an engine has noticed, or a problem that kvctrld status has reported.
documented(text) returns the code block of the guides that contains the text.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from functools import partial
from typing import Any

from acceptance.shell import CommandFailed
from kube.api import NAMESPACE_PATH
from kube.fixture_fleet import CLUSTER_SCRIPT, FleetFixture
from kube.manifests import RECIPE, error_of, extract_released_chart
from kube.manual import documented
from kube.servers import CHUNK_KIB, GPUNode
from script import Script

STEPS = Script()
step = STEPS.step

REPLICAS = ["kvctrl-0", "kvctrl-1", "kvctrl-2"]
RELEASE = "cache"  # The guide must work with another release name than its own.
GPU_NODES = ["node-1", "node-2", "node-3"]
SPARE_NODE = "node-4"
# The requests are small, because a node of the test has only as many cores as the machine.
TEST_VALUES = ("--set image.repository=localhost/kvctrld,image.tag=test,"
               "resources.requests.cpu=250m,resources.requests.memory=256Mi")
LIMIT_FILES = 128  # the limit of each disk, in chunk files
PURGE = "kvctrld purge --tenant tenant-a"
OPERATOR_SETTINGS = ["spec.coordinator.l2EventReporting", "spec.extraArgs", "--http-host"]
KEY_WORKS = {"accepted by the server": True, "another key refused": True, "refused by kvctrl": True}


@step("install", "the quick start on tainted nodes, including helm test",
      {"voters": REPLICAS, "nodes": GPU_NODES, "user": "1000", "problems": []})
def _(fixture: FleetFixture) -> Any:
    gpu_nodes = " ".join(GPU_NODES)
    # The RuntimeClass and the label stand in for NVIDIA's GPU Operator.
    runtime_class = {"metadata": {"name": "nvidia"}, "handler": "runc"}
    fixture.api.request("POST", "/apis/node.k8s.io/v1/runtimeclasses", runtime_class)
    fixture.api.shell(f"kubectl label nodes {gpu_nodes} nvidia.com/gpu.present=true")
    fixture.api.shell(f"kubectl taint nodes {gpu_nodes} nvidia.com/gpu=present:NoSchedule; kubectl cordon {SPARE_NODE}")
    (fixture.home / "kvctrl-values.yaml").write_text(documented("engineKeySecret"))
    (fixture.home / "cpu.json").write_text(json.dumps({"mpServers": fixture.cpu_values}))
    fixture.api.shell(for_release("helm install").replace("--wait", f"-f ~/cpu.json {TEST_VALUES} --wait"))
    fixture.await_servers(3)
    return {
        "voters": fixture.await_voters(3),
        "user": fixture.api.shell("kubectl exec daemonset/kvctrl-lmcache -- id -u").strip(),
        "nodes": replica_nodes(fixture),
        "problems": fixture.problems(),
    }


@step("keys", "the engines' key", KEY_WORKS)
def _(fixture: FleetFixture) -> Any:
    return check_engine_key(fixture)


@step("traffic", "engines on two nodes connect as in the guide, and their servers use P2P and their disks: the faults", [])
def _(fixture: FleetFixture) -> Any:
    for node in fixture.busy_nodes:
        node.start_engine(fixture.cpu_values)
    for node in fixture.busy_nodes:
        node.await_engine()
        fixture.traffic.add(node)
    fixture.await_peer_reads()
    fixture.wait("the disks fill", lambda: all(len(node.files()) > LIMIT_FILES for node in fixture.busy_nodes))
    return fixture.take_faults()


@step("rollout", "an upgrade replaces the servers, which have no drain hook yet",
      {"replicas kept": 3, "servers kept": 0, "faults": []})
def _(fixture: FleetFixture) -> Any:
    old_replicas = replica_uids(fixture)
    old_servers = server_pods(fixture)
    with fixture.undisturbed():
        fixture.api.shell(for_release("mpServers.drain.enabled"))
        fixture.api.shell("kubectl rollout status daemonset/kvctrl-lmcache")
        fixture.await_peer_reads()
    return {
        "replicas kept": len(old_replicas & replica_uids(fixture)),
        "servers kept": len(old_servers & server_pods(fixture)),
        "faults": fixture.take_faults(),
    }


@step("limit", "an upgrade sets a limit, and the disks shrink", {"replicas kept": 0, "servers kept": 3, "faults": []})
def _(fixture: FleetFixture) -> Any:
    old_replicas = replica_uids(fixture)
    old_servers = server_pods(fixture)
    limit = for_release("l2.limit=").replace("500GiB", f"{LIMIT_FILES * CHUNK_KIB}KiB")
    with fixture.undisturbed():
        fixture.api.shell(documented("check-config"))
        fixture.api.shell(limit)
        fixture.await_voters(3)
        for node in fixture.busy_nodes:
            fixture.wait(f"{node.name} is at its limit", partial(is_at_limit, node))
    return {
        "replicas kept": len(old_replicas & replica_uids(fixture)),
        "servers kept": len(old_servers & server_pods(fixture)),
        "faults": fixture.take_faults(),
    }


@step("purge", "a purge is verified although one node is idle", {"had files": True, "files left": [], "faults": []})
def _(fixture: FleetFixture) -> Any:
    fixture.traffic.stop_tenant("tenant-a")
    had_files = any(node.files("tenant-a") for node in fixture.nodes)
    with fixture.undisturbed():
        fixture.admin(PURGE)
    files_left = [file.name for node in fixture.nodes for file in node.files("tenant-a")]
    return {"had files": had_files, "files left": files_left, "faults": fixture.take_faults()}


@step("lost-volume", "a replica loses its volume", {"voters": REPLICAS, "faults": []})
def _(fixture: FleetFixture) -> Any:
    fixture.api.shell(documented("kubectl delete pvc/data-kvctrl-2"))
    return {"voters": fixture.await_voters(3), "faults": fixture.take_faults()}


@step("lost-quorum", "two replicas lose their volumes", {"voters": REPLICAS, "quota kept": True, "faults": []})
def _(fixture: FleetFixture) -> Any:
    fixture.admin("kvctrld quota tenant-z 1GiB")
    fixture.api.shell(documented("peers.json"))
    voters = fixture.await_voters(3)
    fixture.await_recovery()
    return {"voters": voters, "quota kept": has_quota(fixture), "faults": fixture.take_faults()}


@step("restore", "all replicas lose their volumes, and a backup is restored", {"quota": [False, True], "faults": []})
def _(fixture: FleetFixture) -> Any:
    fixture.admin("kvctrld backup kvctrl.backup")
    fixture.api.shell("kubectl delete pvc/data-kvctrl-{0..2} pod/kvctrl-{0..2}")
    fixture.await_voters(3)
    had_quota = has_quota(fixture)
    fixture.admin(documented("kvctrld restore").replace("CLUSTER-ID", fixture.status()["cluster_id"]))
    fixture.await_recovery()
    return {"quota": [had_quota, has_quota(fixture)], "faults": fixture.take_faults()}


@step("drain", "a busy server's pod is deleted, and its hook drains it", {"drained": True, "faults": []})
def _(fixture: FleetFixture) -> Any:
    fixture.await_peer_reads()
    pod = fixture.busy_nodes[1].process_id()
    log_reader = fixture.background("drained-server", f"kubectl logs --follow {pod}")
    fixture.wait("the log is open", log_reader.log)
    with fixture.undisturbed():
        fixture.api.shell(f"kubectl delete pod {pod} --wait=false")
        fixture.wait("the server has stopped", lambda: not log_reader.running())
        fixture.await_peer_reads()
    hook_messages = re.findall("kvctrl drain hook: (.*)", log_reader.log())
    if hook_messages:
        fixture.remarks.append(hook_messages[-1])
    return {"drained": "drained node-2:" in log_reader.log(), "faults": fixture.take_faults()}


@step("lost-node", "the idle node is removed, and its replica waits for a spare one",
      {"voters": REPLICAS, "nodes": ["node-1", "node-2", SPARE_NODE], "error of a verified purge": "", "problems": []})
def _(fixture: FleetFixture) -> Any:
    for node in fixture.busy_nodes:
        fixture.traffic.remove(node.name)
    server_pod = fixture.nodes[2].process_id()
    fixture.api.shell("kubectl label node node-3 nvidia.com/gpu.present- && "
                      f"kubectl wait --for=delete pod/{server_pod} --timeout=5m")
    lost_replica = next(pod["metadata"]["name"] for pod in fixture.replicas() if pod["spec"]["nodeName"] == "node-3")
    subprocess.check_call([CLUSTER_SCRIPT, "stop-node", "3"])
    fixture.api.shell("kubectl delete node node-3")
    fixture.api.shell(documented("kubectl delete pvc/data-kvctrl-2").replace("kvctrl-2", lost_replica))

    get_conditions = f"kubectl get pod {lost_replica} --ignore-not-found -o jsonpath={{.status.conditions}}"
    fixture.wait("the new pod refuses to share a node", lambda: "anti-affinity" in fixture.api.shell(get_conditions))
    fixture.api.shell(f"kubectl uncordon {SPARE_NODE}")
    voters = fixture.await_voters(3)
    fixture.await_servers(2)
    fixture.admin(documented("kvctrld forget"))
    return {
        "voters": voters,
        "nodes": replica_nodes(fixture),
        "error of a verified purge": error_of(lambda: fixture.admin(PURGE)),
        "problems": fixture.problems(),
    }


@step("scale-down", "kvctrl scales down: the voters", ["kvctrl-0"])
def _(fixture: FleetFixture) -> Any:
    fixture.admin(for_release("kvctrld leave"))
    return fixture.await_voters(1)


@step("discovery", "with the llm-d values, the nodes of the engine pods for which POST /query finds a prompt", ["node-2"])
def _(fixture: FleetFixture) -> Any:
    fixture.api.shell(for_release("llm-d-kvctrl-values.yaml"))
    fixture.await_voters(1)
    fixture.nodes[1].ask_engine("serve", [[0, 512]], "")
    engines = fixture.api.list(f"{NAMESPACE_PATH}/pods", {"llm-d.ai/guide": "lmcache"})
    node_by_address = {f"{pod['status']['podIP']}:8000": pod["spec"]["nodeName"] for pod in engines}
    body = json.dumps({"model_name": "m", "token_ids": list(range(512))})

    def matches() -> list[str]:
        response = fixture.admin(f"""curl -sSf --cacert "$KVCTRL_CACERT" --oauth2-bearer "$KVCTRL_TOKEN" "$KVCTRL_ADDR/query" \
            -H 'Content-Type: application/json' -d '{body}'""")
        instances = json.loads(response)["instances"]
        addresses = [address for address, match in instances.items() if match["longest_matched"]]
        return [node_by_address.get(address, address) for address in addresses]

    return fixture.wait("the prompt is found", matches)


@step("scale-up", "kvctrl scales up without Helm: the voters", REPLICAS)
def _(fixture: FleetFixture) -> Any:
    fixture.api.shell("kubectl scale statefulset kvctrl --replicas=3")
    return fixture.await_voters(3)


@step("defaults", "the released chart and a server with the operator's defaults: the settings that kvctrld status does not name", [])
def _(fixture: FleetFixture) -> Any:
    fixture.api.shell(f"helm uninstall {RELEASE}; kubectl delete pod,pvc,secret --all --grace-period=1")
    fixture.api.shell("kubectl taint nodes --selector=nvidia.com/gpu.present nvidia.com/gpu-")
    shutil.rmtree(fixture.nodes[0].disk)
    released_chart = extract_released_chart(fixture.root, str(fixture.home))
    fixture.api.shell(f"helm install kvctrl {released_chart} {TEST_VALUES},backup.enabled=true,networkPolicy.enabled=false")
    fixture.api.define("LMCacheEngine", "lmcache.lmcache.ai/v1alpha1")
    fixture.api.request("POST", "/apis/lmcache.lmcache.ai/v1alpha1/namespaces/default/lmcacheengines", {
        "apiVersion": "lmcache.lmcache.ai/v1alpha1",
        "kind": "LMCacheEngine",
        "metadata": {"name": "cache"},
        "spec": {"l1": {"sizeGB": 1}, "coordinator": {"url": "http://kvctrl:9300"}},
    })
    fixture.reconcile_engine()
    fixture.await_voters(3)
    fixture.wait("kvctrl reports the closed HTTP port", lambda: "http_port_unreachable" in str(fixture.problems()))
    output = fixture.api.shell("kubectl exec kvctrl-0 -- kvctrld status")
    return [setting for setting in OPERATOR_SETTINGS if setting not in output]


@step("secure", "an upgrade to the current chart enables authentication and TLS",
      {"same cluster": True, "read token refused": True, "backup": True})
def _(fixture: FleetFixture) -> Any:
    cluster_id = fixture.status()["cluster_id"]
    create_secrets, _, _ = documented("kvctrld init").partition("helm install")
    fixture.api.shell(create_secrets)
    fixture.api.shell(documented("tls.existingSecret="))
    fixture.await_voters(3)
    is_same_cluster = fixture.status()["cluster_id"] == cluster_id
    transfer_error = error_of(lambda: fixture.api.shell("kubectl exec kvctrl-0 -- kvctrld transfer"))
    backups = fixture.api.shell("kubectl exec kvctrl-0 -- ls /backup/kvctrl")
    return {"same cluster": is_same_cluster, "read token refused": "403" in transfer_error, "backup": bool(backups)}


@step("operator", "the operator's patch adds the agent, a disk and both keys",
      {**KEY_WORKS, "owner of the disk": 1000, "error of a verified purge": ""})
def _(fixture: FleetFixture) -> Any:
    patch = fixture.clone / RECIPE / "engine-patch-agent.yaml"
    text = re.sub("REGISTRY/.*", "localhost/kvctrld:test", patch.read_text())
    text = re.sub("#(disk|keys) ", "", text)  # Uncomment the optional lines.
    patch.write_text(text)
    policy = fixture.clone / RECIPE / "network-policy.yaml"
    policy.write_text(re.sub('"REPLACE WITH.*"', "vllm", policy.read_text()))
    fixture.api.shell(documented("engine-patch-agent.yaml"))
    fixture.api.shell(documented("restartedAt"))
    fixture.reconcile_engine()
    fixture.await_recovery(servers=1)
    return {
        **check_engine_key(fixture),
        "owner of the disk": fixture.nodes[0].disk.stat().st_uid,
        "error of a verified purge": error_of(lambda: fixture.admin(PURGE)),
    }


@step("controller", "the controller's quick start, including helm test", {"voters": REPLICAS, "problems": []})
def _(fixture: FleetFixture) -> Any:
    fixture.api.shell("helm uninstall kvctrl; kubectl delete daemonset,pod,pvc,secret --all --grace-period=1; rm -r ~/kvctrl-cluster")
    (fixture.home / "kvctrl-values.yaml").write_text(documented("coordinator-port: 0"))
    fixture.api.shell(documented("--planes controller").replace("--wait", f"{TEST_VALUES} --wait"))
    return {"voters": fixture.await_voters(3), "problems": fixture.problems()}


def for_release(text: str) -> str:
    """Returns the guide's commands that contain the text, with the test's release name."""
    return re.sub(r"(helm \w+) kvctrl ", rf"\1 {RELEASE} ", documented(text))


def check_engine_key(fixture: FleetFixture) -> dict[str, bool]:
    """Tries the engine key on an MP server and on kvctrl. The expected result is KEY_WORKS."""
    key_file = fixture.home / "kvctrl-cluster/private/engine.key"

    def server_error(key: str) -> str:
        try:
            fixture.nodes[0].get("/status", key)
        except CommandFailed as why:
            return str(why)
        return ""

    engine_key_error = server_error(key_file.read_text().strip())
    other_key_error = server_error("another")
    kvctrl_error = error_of(lambda: fixture.admin(f"kvctrld instances --token-file {key_file}"))
    return {
        "accepted by the server": not engine_key_error,
        "another key refused": "401" in other_key_error,
        "refused by kvctrl": "401" in kvctrl_error,
    }


def is_at_limit(node: GPUNode) -> bool:
    return LIMIT_FILES / 2 < len(node.files()) <= LIMIT_FILES


def has_quota(fixture: FleetFixture) -> bool:
    return "tenant-z" in fixture.admin("kvctrld quota")


def replica_nodes(fixture: FleetFixture) -> list[str]:
    return sorted(pod["spec"]["nodeName"] for pod in fixture.replicas())


def replica_uids(fixture: FleetFixture) -> set[str]:
    return {pod["metadata"]["uid"] for pod in fixture.replicas()}


def server_pods(fixture: FleetFixture) -> set[str]:
    return {node.process_id() for node in fixture.nodes}
