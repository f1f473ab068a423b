"""Tests the Helm chart, the kustomize manifests and the operator recipe against a real API server.

Each step has an ID, a title and an expected result. The steps run in order and share one control plane.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from kube.api import NAMESPACE_PATH, Resource
from kube.fixture_manifests import ManifestsFixture
from kube.manifests import CHART, NAMED_CLIENTS, RECIPE, RESTRICTED_NAMESPACE, config_of, container_of, error_of, find, match_labels, normalize
from kube.manual import documented
from kube.operator import build_daemon_set
from kube.policies import Client, open_ports
from script import Script

STEPS = Script()
step = STEPS.step

HOOK_PATH = "/etc/kvctrl-drain-hook/drain-hook.py"
HOOK = ["python3", HOOK_PATH]
L2 = {"limit": "200GiB"}
SECURE = {"auth": {"existingSecret": "tokens"}, "tls": {"existingSecret": "tls"}}
SET_CLIENTS = "--set-json=networkPolicy.clients=" + json.dumps(NAMED_CLIENTS["networkPolicy"]["clients"])
SEED = {"name": "PYTHONHASHSEED", "value": "7"}
SHARED_DIRECTORY = '{"type": "fs", "base_path": "/mnt/shared", "shared": true}'


class Differences(list[str]):
    """The checks of a step that have failed."""

    def check(self, name: str, got: Any, want: Any) -> None:
        if got != want:
            self.append(f"{name}: got {got}, want {want}")


@step("start", "the control plane starts: its major version", "1")
def _(fixture: ManifestsFixture) -> Any:
    fixture.start()
    version = fixture.api.request("GET", "/version")
    fixture.remarks.append(f"Kubernetes {version['gitVersion']}, Helm {fixture.api.run('helm', 'version', '--short').strip()}")
    # The API server loads admission policies asynchronously, so the policy is applied long before its first use.
    fixture.api.shell(documented("drain-policy.yaml"))
    return version["major"]


@step("options", "the chart with each option under the restricted Pod Security level",
      {"rejected": {}, "unrestricted pod rejected": True})
def _(fixture: ManifestsFixture) -> Any:
    fixture.api.run("helm", "lint", "--strict", CHART, "--set=networkPolicy.enabled=false")
    fixture.manifests.submit_options()
    unrestricted = {"containers": [{"name": "root", "image": "kvctrld"}]}
    return {"rejected": fixture.manifests.pod_rejections(),
            "unrestricted pod rejected": "PodSecurity" in fixture.manifests.pod_rejection(unrestricted)}


@step("effects", "each option has its documented effect: the differences", [])
def _(fixture: ManifestsFixture) -> Any:
    """Inspects the releases that the previous step has rendered. Their values are in manifests.OPTIONS."""
    option = fixture.manifests.option

    def container(release: str) -> Resource:
        return container_of(option(release, "StatefulSet"))

    def claims(release: str) -> list[str]:
        templates = option(release, "StatefulSet")["spec"]["volumeClaimTemplates"]
        return [claim["metadata"]["name"] for claim in templates]

    def env(release: str) -> dict[str, Any]:
        return {variable["name"]: variable.get("value") for variable in container(release)["env"]}

    def config(release: str) -> dict[str, Any]:
        return config_of(option(release, "ConfigMap", "-config"))

    def template(release: str) -> Resource:
        return dict(option(release, "StatefulSet")["spec"]["template"])

    def ports(rules: list[Resource]) -> list[int]:
        return sorted(port["port"] for rule in rules for port in rule["ports"])

    def service_ports(release: str, name_suffix: str = "kvctrl") -> list[int]:
        return ports([option(release, "Service", name_suffix)["spec"]])

    def client_ports(release: str) -> list[int]:
        """Returns the ports that the NetworkPolicy opens to the named clients."""
        rules = option(release, "NetworkPolicy")["spec"]["ingress"]
        return ports([rule for rule in rules if {"podSelector": {}} in rule.get("from", [])])

    def checksum(values: dict[str, Any]) -> list[str]:
        return re.findall("checksum/config: .*", fixture.manifests.render("kvctrl", values))

    with open(os.path.join(fixture.root, "deploy", "alerts.yml")) as file:
        alerts = re.findall(r"- alert: (\w+)", file.read())
    with open(os.path.join(fixture.root, "deploy", "grafana", "kvctrl.json")) as file:
        dashboard = json.load(file)
    differences = Differences()
    check = differences.check

    # GOMEMLIMIT is 90% of the memory limit, unless extraEnv sets it.
    memory_limits = {"defaults": "3865470566", "sizes": "1350000000", "no-limit": None, "scheduling": "1GiB"}
    for release, limit in memory_limits.items():
        check(f"GOMEMLIMIT of {release}", env(release).get("GOMEMLIMIT"), limit)
    for release, voters in {"one-replica": 1, "defaults": 3, "five-replicas": 3}.items():
        check(f"bootstrap-expect of {release}", config(release)["bootstrap-expect"], voters)
    for release, urls in {"one-replica": 1, "five-replicas": 3, "five-bootstrap": 5}.items():
        check(f"join URLs of {release}", len(config(release).get("join", [])), urls)

    # The config file
    check("overridden default", config("config")["coordinator-port"], 0)
    check("LMCache's spelling", config("config")["health-check-interval"], -1)
    check("large number", repr(config("config")["token-disk"]), "17179869184")
    check("overridden variable", "KVCTRL_ADVERTISE_URL" in env("config"), False)
    camel_case_settings = {"instance-timeout": "60s", "ready-dns-name": "ready", "l2-max-idle": "1d", "join-ca": "ca.crt"}
    for key, value in camel_case_settings.items():
        check(f"{key} in camelCase", config("habits").get(key), value)
    l2_limits = {"defaults": None, "l2-limit": "500Gi", "l2-limits": ["fs=500GiB", "s3=declared"]}
    for release, l2_limit in l2_limits.items():
        check(f"l2-limit of {release}", config(release).get("l2-limit"), l2_limit)
    for release, max_idle in {"defaults": None, "l2-limit": None, "l2-limits": "7d"}.items():
        check(f"l2-max-idle of {release}", config(release).get("l2-max-idle"), max_idle)
    check("config restarts pods", checksum({}) != checksum({"config": {"log-level": "debug"}}), True)
    check("scaling from 3 to 5 restarts no pod", checksum({}) == checksum({"replicaCount": 5}), True)

    # Ports and Services
    check("probe port", container("config")["readinessProbe"]["httpGet"]["port"], 9100)
    check("Service ports", service_ports("config"), [8301, 8401, 9100])
    check("open ports", client_ports("defaults"), [8082, 8300, 8400, 9000, 9001, 9300])
    check("open ports with config", client_ports("config"), [8301, 8401, 9100])
    check("open ports with event ports", client_ports("event-ports"), [5601, 8082, 8300, 8400, 9000, 9001, 9300])
    for release, trusts in {"defaults": None, "auth": "true", "mutual-tls": "true", "secure": None, "own-firewall": None}.items():
        check(f"KVCTRL_TRUST_PEER_NETWORK of {release}", env(release).get("KVCTRL_TRUST_PEER_NETWORK"), trusts)
    check("in-process with MP servers only", config("mp-only")["in-process"], False)
    check("open ports with MP servers only", client_ports("mp-only"), [9000, 9300])
    check("Service ports with MP servers only", service_ports("mp-only"), [9000, 9300])
    check("ports of the HTTP Service", service_ports("external", "-http"), [9000, 9300])
    check("type of the HTTP Service", option("external", "Service", "-http")["spec"]["type"], "NodePort")
    check("type of the Service beside it", option("external", "Service")["spec"]["type"], "ClusterIP")
    check("Service type", option("habits", "Service")["spec"]["type"], "NodePort")

    # Monitoring and backups
    rule_groups = option("monitoring", "PrometheusRule")["spec"]["groups"]
    check("alerts", [rule["alert"] for group in rule_groups for rule in group["rules"] if "alert" in rule], alerts)
    dashboard_files = option("monitoring", "ConfigMap", "-dashboard")["data"]
    check("dashboard", json.loads(dashboard_files["kvctrl.json"]) == dashboard, True)
    check("volumes with backups", claims("backup"), ["data", "backup"])
    check("volumes with a shared claim for backups", claims("shared-backup"), ["data"])
    check("default backup directory", config("defaults").get("backup-dir"), None)
    check("backup directory", config("backup").get("backup-dir"), "/backup/kvctrl")

    # Images and labels
    check("image", container("image")["image"], "registry.example/kvctrld:1.0")
    check("global registry", container("habits")["image"], "mirror.example/kvctrld:1.0")
    check("image with its own registry", container("own-registry")["image"], "localhost:5000/kvctrld:1.0")
    check("pull secrets", template("habits")["spec"]["imagePullSecrets"], [{"name": "mirror"}])
    check("common label of the Service", option("habits", "Service")["metadata"]["labels"]["team"], "llm")
    check("common label of the pods", template("habits")["metadata"]["labels"]["team"], "llm")
    selector = option("habits", "StatefulSet")["spec"]["selector"]["matchLabels"]
    check("common label in the selector", "team" in selector, False)

    # Permissions
    openshift_context = template("openshift")["spec"]["securityContext"]
    check("OpenShift IDs", sorted({"runAsUser", "runAsGroup", "fsGroup"} & openshift_context.keys()), [])
    check("runAsUser", template("habits")["spec"]["securityContext"]["runAsUser"], 2000)
    check("runAsNonRoot", template("habits")["spec"]["securityContext"]["runAsNonRoot"], True)
    default_rules = option("defaults", "Role")["rules"]
    check("discovery in all namespaces", option("namespaces", "ClusterRole")["rules"], default_rules)
    account = option("habits", "ServiceAccount", "kv")
    check("ServiceAccount annotations", account["metadata"]["annotations"], {"owner": "llm", "role": "kv"})
    check("ServiceAccount of the pods", template("habits")["spec"]["serviceAccountName"], "kv")
    check("ServiceAccount of the RoleBinding", option("habits", "RoleBinding")["subjects"][0]["name"], "kv")

    # Blank values
    check("blank auth-file stays visible", config("blanks").get("auth-file"), "")
    check("blank Secret for TLS stays visible", config("blank-secret").get("tls-cert"), "")
    check("blank networkPolicy.enabled keeps its default", client_ports("blanks"), client_ports("defaults"))
    check("blank rbac.create keeps its default", option("blanks", "Role")["rules"], default_rules)
    default_lifecycle = container("defaults")["lifecycle"]
    check("blank preStopDelaySeconds keeps its default", container("blanks")["lifecycle"], default_lifecycle)
    return list(differences)


@step("schema", "invalid values are rejected with an error that names them: the exceptions", [])
def _(fixture: ManifestsFixture) -> Any:
    def servers(**values: Any) -> dict[str, Any]:
        return {"mpServers": {"enabled": True, **values}, "l2": L2}

    invalid: dict[str, dict[str, Any]] = {  # a part of the expected error, and the values that cause it
        "replicaCount": {"replicaCount": 0},
        "replicas": {"replicas": 3},
        "existingSecrets": {"auth": {"existingSecrets": "tokens"}},
        "auth.existingSecret is blank": {"auth": {"existingSecret": None}},
        "config.auth-file is blank": {"config": {"auth-file": None}},
        "httpService.enabled would give": {"httpService": {"enabled": True}},
        "service.type=NodePort would give": {"service": {"type": "NodePort"}},
        "networkPolicy.enabled=true": {"auth": {"existingSecret": "tokens"}, "networkPolicy": {"enabled": False}},
        "API, which has no authentication": {"networkPolicy": {}},
        "Raft port, which has no TLS": {"networkPolicy": {}, "auth": SECURE["auth"], "config": {"trust-peer-network": True}},
        "MP servers' caches": {"networkPolicy": {}, **SECURE, **servers()},
        "set l2.limit": {"mpServers": {"enabled": True}},
        "fs=200GiB": {**servers(), "l2": {"limit": ["s3=10 TB", "declared"]}},
        "tag": {"image": {"tag": 1234567}},
        "config.monitor-ports": {"config": {"monitor-ports": "8300"}},
        "size": {"persistence": {"size": "20GB"}},
        "months or minutes": {"l2": {"maxIdle": "3M"}},
        "Use a unit": {"l2": {"maxIdle": "180"}},
        "backup.enabled": {"backup": {"existingClaim": "backups"}},
        "llmd.routerSelector": {"llmd": {"enabled": True}},
        "podMap": {"llmd": {"enabled": True, "routerSelector": {"app": "router"}}},
        "l1SizeGB": {"mpServers": {"l1SizeGB": "60Gi"}},
        "hostPath": {"mpServers": {"disk": {"hostPath": "/"}}},
        "maxSurge": {"mpServers": {"updateStrategy": {"rollingUpdate": {"maxSurge": 1}}}},
        "mpServers.extraArgs": servers(extraArgs=["--port=6555"]),
        "--host=127.0.0.1": servers(extraArgs=["--host=127.0.0.1"]),
        "--http-host localhost": servers(extraArgs=["--http-host", "localhost"]),
        "--max-workers 4": servers(extraArgs=["--max-workers 4"]),
        "--log-level debug": servers(agent={"extraArgs": ["--log-level debug"]}),
        "lmcache/vllm-openai:v0.5.7": servers(image={"repository": "lmcache/vllm-openai:v0.5.7"}),
        "image.repository": {"image": {"repository": "localhost:5000/kvctrld:1"}},
        "extraEnv": servers(extraEnv=[{"name": "OMP_NUM_THREADS", "value": 4}]),
        "separateNodes": {"separateNodes": True, "affinity": {"nodeAffinity": {}}},
        "mpServers.engineKeySecret": servers(engineKeySecret="engine"),
        "mpServers.resources.limits.memory": servers(resources={"limits": {"memory": "16Gi"}}),
        "config.coordinator-port": {**servers(), "config": {"coordinator-port": 0}},
        "config.tls-ca": {**servers(), "config": {"tls-ca": "ca.crt"}},
        "use config.hash-algorithm": servers(extraArgs=["--hash-algorithm", "builtin"]),
        "use config.mp-chunk-size": servers(extraArgs=["--chunk-size=512"]),
        "mpServers.extraEnv": servers(extraEnv=[SEED]),
        "config.hash-algorithm must be": {**servers(), "config": {"hash-algorithm": "md5"}},
        "config.hash-algorithm sha256 requires PYTHONHASHSEED": {
            **servers(), "config": {"hash-algorithm": "sha256"}},
        "config.hash-algorithm has the seed 0": {
            **servers(), "config": {"hash-algorithm": "sha256@seed=0"}, "extraEnv": [SEED]},
        "builtin is for servers without vLLM": {**servers(), "config": {"hash-algorithm": "builtin"}},
        "config.mp-chunk-size must be": {**servers(), "config": {"mp-chunk-size": "large"}},
        "config.chunk-size": {**servers(), "inProcess": {"enabled": False}, "config": {"chunk-size": 512}},
        "mpServers.drain.enabled": servers(drain={"enabled": True}),
        "mpServers.drain.enabled requires": servers(
            drain={"enabled": True}, extraArgs=['--l2-adapter={"type": "fs_native"}']),
        "mpServers.extraArgs adds a second fs adapter": servers(extraArgs=["--l2-adapter", SHARED_DIRECTORY]),
        "mpServers.extraArgs adds a second s3 adapter": servers(extraArgs=['--l2-adapter={"type": "s3"}'] * 2),
        "mpServers.extraArgs has an --l2-adapter that is not": servers(extraArgs=["--l2-adapter=fs"]),
    }
    return [name for name, values in invalid.items() if name not in fixture.manifests.render_error(values)]


@step("access", "beside a policy that denies everything, each client reaches only the ports meant for it: the differences", [])
def _(fixture: ManifestsFixture) -> Any:
    manifests = fixture.manifests
    clients = {
        "router": Client(RESTRICTED_NAMESPACE, {"app": "router"}),
        "neighbor": Client(RESTRICTED_NAMESPACE, {"app": "notebook"}),
        "stranger": Client("another-team", {"app": "router"}),
        "outsider": Client(address="198.51.100.7"),
    }
    http = [9000, 9300]
    every = [8082, 8300, 8400, 9000, 9001, 9300]
    published = {"router": every, "neighbor": http, "stranger": http, "outsider": http}
    named = {"networkPolicy": {"clients": [{"podSelector": {"matchLabels": {"app": "router"}}}]}}
    differences = Differences()

    def check(name: str, rendered: str, want: dict[str, list[int]], kind: str = "StatefulSet") -> None:
        resources = manifests.dry_run(rendered, warnings_as_errors=False)  # The MP servers are not restricted pods.
        got = {who: open_ports(resources, kind, client) for who, client in clients.items()}
        differences.check(name, {who: ports for who, ports in got.items() if ports}, want)

    def check_chart(name: str, values: dict[str, Any], want: dict[str, list[int]], kind: str = "StatefulSet") -> None:
        check(name, manifests.render("kvctrl", {**named, **values}), want, kind)

    check_chart("no authentication", {}, {"router": every})
    check_chart("no clients", {**SECURE, "networkPolicy": {}}, {})
    check_chart("internal httpService", {"httpService": {"enabled": True, "type": "ClusterIP"}}, {"router": every})
    check_chart("httpService", {**SECURE, "httpService": {"enabled": True}}, published)
    check_chart("NodePort", {**SECURE, "service": {"type": "NodePort"}}, published)
    check_chart("LoadBalancer", {**SECURE, "service": {"type": "LoadBalancer", "loadBalancerSourceRanges": ["198.51.100.0/24"]}},
                {**published, "outsider": every})
    check_chart("MP servers", {**SECURE, "httpService": {"enabled": True}, "mpServers": {"enabled": True}, "l2": L2},
                {"router": [5555, 9310]}, "DaemonSet")
    base = "resources: [../kubernetes]"
    check("kustomize", manifests.kustomize("closed", base, components=["tokens"]), {})
    check("kustomize with network-policy", manifests.kustomize("namespace", base), {"router": every, "neighbor": every})
    return list(differences)


@step("clients", "the error and the notes name the clients that are easy to forget: the omissions", [])
def _(fixture: ManifestsFixture) -> Any:
    texts = {
        "error": fixture.manifests.render_error({"networkPolicy": {}}),
        "notes": fixture.api.run("helm", "install", "notes", CHART, "--dry-run=client", "--values=-",
                                 stdin=json.dumps(NAMED_CLIENTS)).partition("NOTES:")[2],
    }
    return [f"{where}: {word}" for where, text in texts.items()
            for word in ["Ingress controller", "hostNetwork", "Cilium", "Prometheus"] if word not in text]


@step("certificate", "only a release whose certificate has other names is rejected: the exceptions", {})
def _(fixture: ManifestsFixture) -> Any:
    fixture.api.shell("""kubectl create namespace tls
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kvctrl -addext 'subjectAltName=DNS:kvctrl,DNS:*.kvctrl-peers.tls.svc' \
            -keyout ~/tls.key -out ~/tls.crt
        kubectl create secret tls kvctrl-tls --namespace=tls --key ~/tls.key --cert ~/tls.crt""")

    def install(arguments: str) -> str:
        command = f"helm install --dry-run=server --namespace=tls --set=tls.existingSecret=kvctrl-tls '{SET_CLIENTS}' {arguments} {CHART}"
        return error_of(lambda: fixture.api.shell(command)) or "installed"

    mismatch = "is for *.kvctrl-peers.tls.svc"
    cases = {  # the release name with its flags, and a part of the expected outcome
        "kvctrl": "installed",
        "cache": mismatch,
        "cache --set=fullnameOverride=kvctrl": "installed",
        "cache --set=fullnameOverride=ctrl": mismatch,
        "cache --set=tls.existingSecret=not-issued-yet": "installed",
    }
    unexpected = {}
    for arguments, want in cases.items():
        outcome = install(arguments)
        if want not in outcome:
            unexpected[arguments] = outcome
    return unexpected


@step("files", "a chart that lacks one of its files is rejected: the exceptions", [])
def _(fixture: ManifestsFixture) -> Any:
    chart = fixture.manifests.copy_chart("incomplete")
    for name in os.listdir(f"{chart}/files"):
        os.remove(f"{chart}/files/{name}")
    unreported = []
    for feature, name in {"prometheusRule": "alerts.yml", "grafanaDashboard": "dashboard.json"}.items():
        error = fixture.manifests.render_error({feature: {"enabled": True}}, chart)
        if name not in error:
            unreported.append(name)
    return unreported


@step("aliases", "two aliases with a common selector or name are rejected: the exceptions", [])
def _(fixture: ManifestsFixture) -> Any:
    parent = fixture.manifests.copy_chart("colliding", ["dense", "hybrid"])
    colliding: dict[str, dict[str, Any]] = {
        "no values": {},
        "common selector": {alias: {"fullnameOverride": alias} for alias in ("dense", "hybrid")},
        "common name": {alias: {"nameOverride": alias, "fullnameOverride": "kv"} for alias in ("dense", "hybrid")},
    }
    errors = {}
    for name, values in colliding.items():
        with_clients = {alias: {**NAMED_CLIENTS, **values.get(alias, {})} for alias in ("dense", "hybrid")}
        errors[name] = fixture.manifests.render_error(with_clients, parent)
    return [name for name, error in errors.items() if "own nameOverride" not in error]


@dataclass
class Upgrade:
    """A release that is installed from one chart, and then upgraded to another with the same values."""

    old_chart: str
    new_chart: str
    values: dict[str, Any]
    flags: tuple[str, ...] = ()  # of helm upgrade


@step("upgrade", "installations of the released chart upgrade in place, and their volumes grow as documented", {
    "errors": {},
    "recreated": [],
    "early errors": [True, True, True],
    "ConfigMap changed": False,
    "size": "40Gi",
    "fields that the API server adds": [],
})
def _(fixture: ManifestsFixture) -> Any:
    stateful_sets = "/apis/apps/v1/namespaces/upgrade/statefulsets"

    def helm(*arguments: str, values: dict[str, Any]) -> str:
        """Runs Helm, and returns its error or an empty string."""
        command = ["helm", *arguments, "--namespace=upgrade", "--values=-"]
        return error_of(lambda: fixture.api.run(*command, stdin=json.dumps(values)))

    def uids() -> dict[str, str]:
        return {item["metadata"]["name"]: item["metadata"]["uid"] for item in fixture.api.list(stateful_sets)}

    # An upgrade must keep each StatefulSet, and therefore its UID.
    released = fixture.manifests.released_chart
    old_parent = fixture.manifests.copy_chart("old-parent", aliases=["dense"], chart=released)
    new_parent = fixture.manifests.copy_chart("new-parent", aliases=["dense"])
    named_values = {**NAMED_CLIENTS, "fullnameOverride": "kv", "persistence": {"size": "1024Gi", "storageClass": "ssd"}}
    upgrades = {
        "kvctrl": Upgrade(released, CHART, values={}, flags=("--reuse-values",)),
        "named": Upgrade(released, CHART, values=named_values),
        "aliased": Upgrade(old_parent, new_parent, values={"dense": NAMED_CLIENTS}),
    }
    errors = {}
    for name, upgrade in upgrades.items():
        errors[name] = helm("install", name, upgrade.old_chart, "--create-namespace", values=upgrade.values or NAMED_CLIENTS)
    old_uids = uids()
    for name, upgrade in upgrades.items():
        if not errors[name]:
            errors[name] = helm("upgrade", name, upgrade.new_chart, *upgrade.flags, values=upgrade.values)
    recreated = [name for name, uid in uids().items() if old_uids.get(name) != uid]

    # The chart must reject a change to an immutable field of the StatefulSet before Helm updates the ConfigMap.
    config = {"log-level": "debug"}
    resize_error = helm("upgrade", "kvctrl", CHART, values={"config": config, "persistence": {"size": "40Gi"}})
    new_volume_error = helm("upgrade", "kvctrl", CHART, values={"config": config, "backup": {"enabled": True}})
    rename_error = helm("upgrade", "named", CHART, values={**named_values, "nameOverride": "other"})
    config_map = fixture.api.request("GET", "/api/v1/namespaces/upgrade/configmaps/kvctrl-config")

    # This control plane cannot resize a volume or remove the finalizer of --cascade=orphan. The test therefore deletes
    # the StatefulSet itself, and runs only the last command of the documented procedure.
    fixture.api.request("DELETE", f"{stateful_sets}/kvctrl")
    last_command = documented("--cascade=orphan").splitlines()[-1]
    fixture.api.shell(last_command + " --namespace=upgrade")
    stored_claim = fixture.api.request("GET", f"{stateful_sets}/kvctrl")["spec"]["volumeClaimTemplates"][0]
    stored_fields = [*stored_claim, *stored_claim["spec"]]
    rendered_claim = fixture.manifests.render("kvctrl", {}).partition("volumeClaimTemplates:")[2]
    added_fields = [field for field in stored_fields if field != "status" and f"{field}:" not in rendered_claim]

    return {
        "errors": {name: error for name, error in errors.items() if error},
        "recreated": recreated,
        "early errors": [
            "--cascade=orphan" in resize_error,
            "--cascade=orphan" in new_volume_error,
            "cannot change" in rename_error,
        ],
        "ConfigMap changed": "log-level" in config_of(config_map),
        "size": stored_claim["spec"]["resources"]["requests"]["storage"],
        "fields that the API server adds": added_fields,
    }


@step("mp-servers", "the values of mpServers have their documented effect: the differences", [])
def _(fixture: ManifestsFixture) -> Any:
    def render(servers: Resource, **values: Any) -> list[Resource]:
        values = {"l2": L2, **values, "mpServers": {"enabled": True, **servers}}
        return fixture.manifests.dry_run(fixture.manifests.render("kvctrl", values, namespace="default"))

    def pod(resources: list[Resource], kind: str = "DaemonSet") -> Resource:
        return dict(find(resources, kind, "")["spec"]["template"])

    def selected(resources: list[Resource], *selectors: dict[str, str]) -> list[str]:
        """Returns the kinds of pods that each selector matches, in the order of the selectors."""
        pods = {
            "replica": pod(resources, "StatefulSet"),
            "server": pod(resources),
            "test": find(resources, "Pod", "-test"),
        }
        matches = []
        for selector in selectors:
            for name, candidate in pods.items():
                if selector.items() <= candidate["metadata"]["labels"].items():
                    matches.append(name)
        return matches

    def server(resources: list[Resource]) -> Resource:
        return dict(pod(resources)["spec"]["containers"][0])

    def host_paths(resources: list[Resource]) -> list[str]:
        return [volume["hostPath"]["path"] for volume in pod(resources)["spec"]["volumes"] if "hostPath" in volume]

    def connector_config(resources: list[Resource]) -> str:
        return str(find(resources, "ConfigMap", "-lmcache")["data"]["kv-transfer-config"])

    def hashing(resources: list[Resource]) -> list[str]:
        container = server(resources)
        variables = [f"{variable['name']}={variable.get('value')}" for variable in container["env"]]
        settings = container["args"] + variables
        return [setting for setting in settings if re.search("(?i)hash|chunk|KVCTRL_LOG", setting)]

    def disk_setup(resources: list[Resource]) -> list[Any]:
        """Returns the pod's user, its init containers and the type of the disk's hostPath."""
        spec = pod(resources)["spec"]
        user = spec["securityContext"].get("runAsUser")
        init_containers = [container["name"] for container in spec["initContainers"]]
        disk = next(volume for volume in spec["volumes"] if volume["name"] == "disk")
        return [user, init_containers, disk["hostPath"]["type"]]

    defaults = render({})
    full = render(
        {"engineKeySecret": "engine", "p2p": {"enabled": True}, "drain": {"enabled": True, "timeoutSeconds": 100}},
        auth={"existingSecret": "tokens"},
        tls={"existingSecret": "tls"},
        serviceMonitor={"enabled": True},
        networkPolicy={"clients": [{"ipBlock": {"cidr": "10.0.0.0/8"}}]},
    )
    bare = render({
        "disk": {"enabled": False},
        "isolatedIPC": False,
        "recomputeFailedLoads": False,
        "minReadySeconds": 0,
        "l1SizeGB": 1.5,
    }, l2={})
    rescaled = render({}, replicaCount=1, l2={"limit": ["s3=10TB", "*/fs = 1 TiB"]})
    hashed = render({}, config={"hashAlgorithm": "sha256_cbor", "mp-chunk-size": 1048576},
                    extraEnv=[SEED, {"name": "KVCTRL_LOG_LEVEL", "value": "debug"}])
    shared = render({
        "disk": {"enabled": False},
        "drain": {"enabled": True},
        "extraArgs": [f"--l2-adapter={SHARED_DIRECTORY}"],
    })
    openshift = render({}, openshift={"enabled": True})
    openshift_with_user = render({"podSecurityContext": {"runAsUser": 2000}}, openshift={"enabled": True})
    chown_command = pod(defaults)["spec"]["initContainers"][0]["command"]

    # Upgrade a release that has no mpServers values, like one of a chart before 0.8.0.
    old_chart = fixture.manifests.copy_chart("without-servers")
    fixture.api.shell(f"sed -i '/^mpServers:/,$d' {old_chart}/values.yaml; helm install kvctrl {old_chart} '{SET_CLIENTS}'")
    fixture.api.run("helm", "upgrade", "kvctrl", CHART, "--reuse-values", "--set=mpServers.enabled=true,l2.limit=200GiB")
    reused = fixture.api.request("GET", "/apis/apps/v1/namespaces/default/daemonsets/kvctrl-lmcache")

    differences = Differences()
    check = differences.check
    check("defaults after --reuse-values", reused["spec"], find(defaults, "DaemonSet", "")["spec"])
    check("scaling and limits restart no server", pod(rescaled), pod(defaults))

    # The pods that each selector matches
    def selected_by(kind: str, name_suffix: str, field: str) -> list[str]:
        selectors = match_labels(find(full, kind, name_suffix)["spec"][field])
        return selected(full, *selectors)

    for service, pods in {"kvctrl": ["replica"], "-lmcache": ["server"], "-servers": ["server"]}.items():
        selector = find(full, "Service", service)["spec"]["selector"]
        check(f"Service {service}", selected(full, selector), pods)
    check("PodMonitor", selected_by("PodMonitor", "", "selector"), ["server"])
    check("pods of the servers' policy", selected_by("NetworkPolicy", "-lmcache", "podSelector"), ["server"])
    check("sources in the servers' policy", selected_by("NetworkPolicy", "-lmcache", "ingress"), ["replica", "server"])
    check("sources in the replicas' policy", selected_by("NetworkPolicy", "kvctrl", "ingress"),
          ["replica", "test", "server"])

    # Restarts and drains
    check("default grace period", pod(defaults)["spec"]["terminationGracePeriodSeconds"], 60)
    check("grace period with a drain of 100 s", pod(full)["spec"]["terminationGracePeriodSeconds"], 160)
    check("default pause", find(defaults, "DaemonSet", "")["spec"].get("minReadySeconds"), 20)
    check("pause of 0 s", find(bare, "DaemonSet", "")["spec"].get("minReadySeconds"), None)
    check("drain to shared storage", server(shared)["lifecycle"]["preStop"]["exec"]["command"], HOOK)

    # The settings of the server and its engines
    for resources, is_isolated in [(defaults, True), (bare, False)]:
        check("isolated IPC in the server", "--isolated-ipc" in server(resources)["args"], is_isolated)
        check("isolated IPC in the engines", 'isolated_ipc": true' in connector_config(resources), is_isolated)
    check("default for failed loads", json.loads(connector_config(defaults)).get("kv_load_failure_policy"), "recompute")
    check("failed loads without recomputing", json.loads(connector_config(bare)).get("kv_load_failure_policy"), None)
    check("memory", server(bare)["resources"]["requests"]["memory"], "7Gi")
    check("default hashing", hashing(defaults), [])
    check("hashing", hashing(hashed), ["--hash-algorithm=sha256_cbor", "--chunk-size=1048576", "PYTHONHASHSEED=7"])

    # The server starts only if a GPU's kernels load.
    for has_gpu, has_kernels, want in [(True, True, "server --port"), (True, False, "do not load"), (False, False, "server --port")]:
        output = start_server(server(defaults)["command"], has_gpu, has_kernels)
        check(f"start with {has_gpu=} and {has_kernels=}: {output}", want in output, True)

    # The disk
    check("default host paths", host_paths(defaults), ["/var/cache/lmcache"])
    check("host paths without a disk or isolated IPC", host_paths(bare), ["/dev/shm"])
    check("user", disk_setup(defaults), [1000, ["chown-disk", "kvctrl-agent"], "DirectoryOrCreate"])
    check("no user on OpenShift", disk_setup(openshift), [None, ["kvctrl-agent"], "Directory"])
    check("user on OpenShift", disk_setup(openshift_with_user),
          [2000, ["chown-disk", "kvctrl-agent"], "DirectoryOrCreate"])
    check("refused chown", run_script(chown_command, chown="false"),
          [0, "Make sure that 1000:1000 can write to mpServers.disk.hostPath."])
    return list(differences)


@step("helm-test", "helm test requires every server's pod to be registered: its exit code and first sentence", {
    "all": [0, "All is well"],
    "one missing": [1, "The MP server at 10.0.0.1 has not registered"],
    "no pod": [1, "kvctrl-new-lmcache has no running pod"],
})
def _(fixture: ManifestsFixture) -> Any:
    rendered = fixture.manifests.render("kvctrl-new", {"mpServers": {"enabled": True}, "l2": L2}, namespace="default")
    test_pod = find(fixture.manifests.dry_run(rendered), "Pod", "-test")
    command = test_pod["spec"]["containers"][0]["command"]

    def test(in_dns: list[str], registered: list[str]) -> list[Any]:
        """Runs the test pod's script with stubs for getent and kvctrld, which report the given IP addresses."""
        instances = [{"instance_id": f"node-{i}", "ip": ip} for i, ip in enumerate(registered)]
        listing = json.dumps({"instances": instances})
        code, output = run_script(
            command,
            sleep="true",
            getent=f"for ip in {' '.join(in_dns)}; do echo $ip STREAM; done",
            kvctrld=f"if [ $1 = instances ]; then echo '{listing}'; else echo All is well; fi",
        )
        first_sentence = output.partition(". ")[0]
        return [code, first_sentence]

    pod_ips = ["10.0.0.1", "10.0.0.2"]
    return {
        "all": test(in_dns=pod_ips, registered=pod_ips),
        "one missing": test(in_dns=pod_ips, registered=["10.0.0.10", "10.0.0.2"]),
        "no pod": test(in_dns=[], registered=pod_ips),
    }


@step("drift", "the chart and the kustomize manifests describe the same installation: the differences", [])
def _(fixture: ManifestsFixture) -> Any:
    manifests = fixture.manifests
    values = {
        "auth": {"existingSecret": "kvctrl-tokens"},
        "serviceMonitor": {"enabled": True},
    }
    helm = normalize(manifests.dry_run(manifests.render("kvctrl", values)))
    kustomize = normalize(manifests.dry_run(manifests.kustomize("drift", "resources: [../kubernetes]")))
    fixture.remarks.append(f"{len(helm)} fields")
    differences = []
    for path in sorted(helm.keys() | kustomize.keys()):
        if helm.get(path) != kustomize.get(path):
            differences.append(f"{path}: Helm has {helm.get(path)}, kustomize has {kustomize.get(path)}")
    return differences


@step("disjoint", "two kustomize installations, a Helm release and two aliases of another share a namespace",
      {"base selector": {"app": "kvctrl"}, "wrong selectors": []})
def _(fixture: ManifestsFixture) -> Any:
    for name, overlay in {"first": "resources: [../kubernetes]", "second": documented("namePrefix")}.items():
        fixture.api.run("kubectl", "apply", "--filename=-", stdin=fixture.manifests.kustomize(name, overlay))

    all_selectors = {**NAMED_CLIENTS, "serviceMonitor": {"enabled": True}}
    parent = fixture.manifests.copy_chart("parent", aliases=["dense", "hybrid"])
    parent_values = {"dense": all_selectors, "hybrid": {**all_selectors, "nameOverride": "hybrid"}}
    for release, chart, values in [("blue", CHART, all_selectors), ("green", parent, parent_values)]:
        fixture.api.run("helm", "install", release, chart, "--namespace", RESTRICTED_NAMESPACE, "--values=-",
                        stdin=json.dumps(values))

    base = fixture.api.request("GET", f"/apis/apps/v1/namespaces/{RESTRICTED_NAMESPACE}/statefulsets/kvctrl")
    installations = ["kvctrl", "test-kvctrl", "blue-kvctrl", "green-kvctrl", "green-hybrid"]
    return {
        "base selector": base["spec"]["selector"]["matchLabels"],
        "wrong selectors": fixture.manifests.selector_errors(installations),
    }


@step("policy", "the admission policy adds the drain hook: each pod's hook, grace period and timeout", {
    "patched": [HOOK, 600, ["570"]],
    "own timeout": [HOOK, 90, ["60s"]],
    "second container": [HOOK, 600, ["570"]],
    "own hook": [["true"], 30, []],
    "not patched": [None, 30, []],
    "not the operator's": [None, 30, []],
})
def _(fixture: ManifestsFixture) -> Any:
    def pod(*env: Resource, **container_fields: Any) -> Resource:
        """Returns the operator's pod template, with additional variables and fields in the server's container."""
        engine = {"metadata": {"name": "cache"}, "spec": {"l1": {"sizeGB": 1}, "env": list(env)}}
        template = build_daemon_set(engine)["spec"]["template"]
        template["spec"]["containers"][0].update(container_fields)
        return dict(template)

    def admit(template: Resource) -> Any:
        body = {"metadata": {"name": "server", **template["metadata"]}, "spec": template["spec"]}
        return describe_hook(fixture.api.request("POST", f"{NAMESPACE_PATH}/pods?dryRun=All", body)["spec"])

    instance_id = {"name": "KVCTRL_INSTANCE_ID", "value": "node-1"}
    second = pod(instance_id, lifecycle={"postStart": {"exec": {"command": ["true"]}}})
    second["spec"]["containers"].insert(0, {"name": "proxy", "image": "proxy"})
    second["spec"]["automountServiceAccountToken"] = False  # leaves the pod without volumes
    pods = {
        "patched": pod(instance_id),
        "own timeout": pod(instance_id, {"name": "KVCTRL_DRAIN_TIMEOUT", "value": "60s"}),
        "second container": second,
        "own hook": pod(instance_id, lifecycle={"preStop": {"exec": {"command": ["true"]}}}),
        "not patched": pod(),
        "not the operator's": {**pod(instance_id), "metadata": {}},
    }
    return lambda: {name: admit(template) for name, template in pods.items()}


@step("daemonset", "the DaemonSet patch adds the drain hook: the hook, grace period and timeout", [HOOK, 600, ["570"]])
def _(fixture: ManifestsFixture) -> Any:
    daemon_set = build_daemon_set({"metadata": {"name": "own-servers"}, "spec": {"l1": {"sizeGB": 1}}})
    daemon_set["spec"]["template"]["spec"]["nodeSelector"] = {"node": "none"}  # creates no pod
    path = "/apis/apps/v1/namespaces/default/daemonsets"
    fixture.api.request("POST", path, daemon_set)
    fixture.api.shell(documented(f"{RECIPE}/daemonset-patch.yaml"))
    return describe_hook(fixture.api.request("GET", f"{path}/own-servers")["spec"]["template"]["spec"])


@step("sidecars", "each patch adds one sidecar, which the restricted level admits: the rejections",
      {"agent": "", "secure": "", "scan": ""})
def _(fixture: ManifestsFixture) -> Any:
    engine = {
        "apiVersion": "lmcache.lmcache.ai/v1alpha1",
        "kind": "LMCacheEngine",
        "metadata": {"name": "disks"},
        "spec": {"volumes": [{"name": "l2-cache", "emptyDir": {}}]},
    }

    def rejection(patch: str) -> str:
        output = fixture.api.run("kubectl", "patch", "--local", "-f", "-", "-o", "json", "--type", "merge",
                                 "--patch-file", f"{RECIPE}/engine-patch-{patch}.yaml", stdin=json.dumps(engine))
        patched = json.loads(output)["spec"]
        (sidecar,) = patched["initContainers"]
        if any(mount["name"] == "l2-cache" and not mount.get("readOnly") for mount in sidecar["volumeMounts"]):
            return "the sidecar can write to the disk"
        server = {"name": "lmcache", "image": "lmcache", "securityContext": sidecar["securityContext"]}
        pod_spec = {"initContainers": [sidecar], "volumes": patched["volumes"], "containers": [server]}
        return fixture.manifests.pod_rejection(pod_spec)

    return {patch: rejection(patch) for patch in ("agent", "secure", "scan")}


def run_script(command: list[str], **programs: str) -> list[Any]:
    """Runs a container's shell script, and returns its exit code and output.

    Each keyword argument replaces the program of that name with a shell function that has the given body.
    """
    functions = "".join(f"{name}() {{ {body}; }}\n" for name, body in programs.items())
    *shell, script = command
    done = subprocess.run([*shell, functions + script], capture_output=True, text=True, timeout=60)
    return [done.returncode, (done.stdout + done.stderr).strip()]


def start_server(command: list[str], has_gpu: bool, has_kernels: bool) -> str:
    """Runs the command of an MP server's container with stubs for PyTorch and LMCache, and returns its output."""
    with tempfile.TemporaryDirectory() as name:
        Path(name, "torch.py").write_text(f"class cuda: is_available = lambda: {has_gpu}")
        Path(name, "lmcache").mkdir()
        if has_kernels:
            Path(name, "lmcache", "cuda_ops.py").touch()
        Path(name, "bin").mkdir()
        Path(name, "bin", "lmcache").symlink_to("/bin/echo")
        Path(name, "bin", "python3").symlink_to(sys.executable)
        env = {"PATH": f"{name}/bin:/usr/bin:/bin", "PYTHONPATH": name}
        return subprocess.run([*command, "--port"], env=env, capture_output=True, text=True, timeout=60).stdout


def describe_hook(pod_spec: Resource) -> list[Any]:
    """Returns the MP server's preStop command, the pod's grace period and all values of KVCTRL_DRAIN_TIMEOUT."""
    server = next(container for container in pod_spec["containers"] if container["name"] == "lmcache")
    command = server.get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command")
    if command == HOOK and not mounts_hook(pod_spec, server):
        command = "the hook's ConfigMap is not mounted"
    timeouts = [variable["value"] for variable in server["env"] if variable["name"] == "KVCTRL_DRAIN_TIMEOUT"]
    return [command, pod_spec["terminationGracePeriodSeconds"], timeouts]


def mounts_hook(pod_spec: Resource, container: Resource) -> bool:
    """Reports whether the container mounts the hook's ConfigMap at the directory from which it runs the hook."""
    hook_volumes = set()
    for volume in pod_spec["volumes"]:
        if volume.get("configMap", {}).get("name") == "kvctrl-drain-hook":
            hook_volumes.add(volume["name"])
    directory = os.path.dirname(HOOK_PATH)
    return any(mount["name"] in hook_volumes and mount["mountPath"] == directory for mount in container["volumeMounts"])
