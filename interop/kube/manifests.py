"""Checks of the Helm chart and the kustomize manifests that need an API server, but no running pod."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterable
from typing import Any

from kube.api import APIError, CommandError, ControlPlane, Resource
from processes import CannotHave, wait_until

CHART = "deploy/helm/kvctrl"
KUSTOMIZE_BASE = "deploy/kubernetes"
RECIPE = "deploy/kubernetes/lmcache-operator"
RESTRICTED_NAMESPACE = "restricted"
RELEASED_COMMIT = "c93a852a"  # version 0.14.0
TIMEOUT_SECONDS = 120

CUSTOM_RESOURCES = {"ServiceMonitor": "monitoring.coreos.com/v1", "PrometheusRule": "monitoring.coreos.com/v1",
                    "PodMonitor": "monitoring.coreos.com/v1"}
POD_MAP = {"kubernetes": {"selector": "app=vllm", "port": 8000}}

# Each entry is rendered as a release of that name.
OPTIONS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "one-replica": {"replicaCount": 1},
    "five-replicas": {"replicaCount": 5},
    "five-bootstrap": {"replicaCount": 5, "config": {"bootstrap-expect": 5}},
    "image": {"image": {"repository": "registry.example/kvctrld", "tag": "1.0"}, "imagePullSecrets": [{"name": "registry"}]},
    "sizes": {"resources": {"requests": {"memory": "1.5G"}, "limits": {"memory": "1.5G"}}, "persistence": {"size": "1Ti", "storageClass": "ssd"}},
    "no-limit": {"resources": {"limits": None}, "preStopDelaySeconds": 0},
    "auth": {"auth": {"existingSecret": "tokens"}},
    "tls": {"tls": {"existingSecret": "tls"}},
    "mutual-tls": {"tls": {"existingSecret": "tls", "peer": False}, "config": {"tls-ca": "/etc/kvctrl-tls/ca.crt"},
                   "serviceMonitor": {"enabled": True}},
    "network-policy": {"networkPolicy": {"enabled": True}},
    "network-clients": {"networkPolicy": {"enabled": True, "clients": [{"podSelector": {}}]}, "service": {"kvEventPorts": [5601]}},
    "mp-only": {"inProcess": {"enabled": False}, "networkPolicy": {"enabled": True}},
    "external": {"httpService": {"enabled": True, "type": "NodePort"}, "service": {"kvEventPorts": [5601]}},
    "monitoring": {"serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}}, "prometheusRule": {"enabled": True},
                   "grafanaDashboard": {"enabled": True}},
    "llm-d": {"llmd": {"enabled": True, "routerSelector": {"llm-d-router-gateway": "llm-d-epp"}}, "podMap": POD_MAP},
    "namespaces": {"podMap": {"kubernetes": [{**POD_MAP["kubernetes"], "namespace": namespace} for namespace in ("default", "*")]}},
    "openshift": {"openshift": {"enabled": True}},
    "config": {"networkPolicy": {"enabled": True}, "config": {
        "controller_port": 9100, "coordinator-port": 0, "peer-addr": "0.0.0.0:9500", "monitor-ports": {"pull": 8301, "reply": 8401},
        "health_check_interval": -1, "token-disk": 17179869184, "advertise-url": "http://kvctrl.example"}},
    "scheduling": {
        "nodeSelector": {"pool": "cpu"}, "tolerations": [{"operator": "Exists"}], "affinity": {"nodeAffinity": {}},
        "topologySpreadConstraints": [{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": {}}],
        "podLabels": {"team": "llm"}, "podAnnotations": {"owner": "llm"}, "rbac": {"create": False},
        "extraEnv": [{"name": "GOMEMLIMIT", "value": "1GiB"}], "extraVolumes": [{"name": "backups", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "backups", "mountPath": "/backups"}]},
    "backup": {"backup": {"enabled": True, "size": "100Gi"}},
    "l2-limit": {"l2": {"limit": "500Gi"}},
    "l2-limits": {"l2": {"limit": ["fs=500GiB", "s3=declared"], "maxIdle": "7d"}},
    "shared-backup": {"backup": {"enabled": True, "existingClaim": "backups"}},
    "habits": {
        "global": {"imageRegistry": "mirror.example", "imagePullSecrets": ["mirror"]}, "image": {"tag": "1.0"},
        "commonLabels": {"team": "llm"}, "commonAnnotations": {"owner": "llm"}, "podDisruptionBudget": {"enabled": False},
        "serviceAccount": {"name": "kv", "annotations": {"role": "kv"}}, "podSecurityContext": {"runAsUser": 2000},
        "service": {"type": "NodePort", "ipFamilyPolicy": "PreferDualStack"}, "securityContext": {"readOnlyRootFilesystem": False},
        "config": {"instanceTimeout": "60s", "readyDNSName": "ready", "l2MaxIdle": "1d", "joinCA": "ca.crt"}},
    "own-registry": {"global": {"imageRegistry": "mirror.example"}, "image": {"repository": "localhost:5000/kvctrld", "tag": "1.0"}},
    "blanks": {"auth": {"existingSecret": "tokens"}, "config": {"auth-file": None}, "rbac": {"create": None}, "preStopDelaySeconds": None,
               "image": {"pullPolicy": None}, "serviceMonitor": {"enabled": True, "interval": None}, "backup": None, "serviceAccount": None},
    "blank-secrets": {"auth": {"existingSecret": None}, "tls": {"existingSecret": None}},
    "a-release-name-that-has-the-maximum-length-of-53-char": {},
}


class Manifests:
    """Renders the chart and the kustomize manifests, and submits them to a namespace with the restricted Pod Security level."""

    def __init__(self, api: ControlPlane, root: str, run_dir: str) -> None:
        self._api = api
        self._root = root
        self._overlays = os.path.join(run_dir, "overlays")
        self.released_chart = CHART  # replaced by prepare if the history has the release
        self._releases: dict[str, list[Resource]] = {}

    def prepare(self) -> None:
        """Creates the restricted namespace, and definitions without a schema for the custom resources."""
        labels = {"pod-security.kubernetes.io/enforce": "restricted", "pod-security.kubernetes.io/warn": "restricted"}
        self._api.request("POST", "/api/v1/namespaces", {"metadata": {"name": RESTRICTED_NAMESPACE, "labels": labels}})
        for kind, api_version in CUSTOM_RESOURCES.items():
            self._api.define(kind, api_version)
        shutil.copytree(os.path.join(self._root, KUSTOMIZE_BASE), os.path.join(self._overlays, "kubernetes"))
        self.released_chart = extract_released_chart(self._root, self._overlays)

    def render(self, release: str, values: dict[str, Any], chart: str = CHART, namespace: str = RESTRICTED_NAMESPACE) -> str:
        return self._api.run("helm", "template", release, chart, "--namespace", namespace, "--values=-", stdin=json.dumps(values))

    def render_error(self, values: dict[str, Any], chart: str = CHART) -> str:
        """Returns Helm's error for the values, or an empty string."""
        return error_of(lambda: self.render("kvctrl", values, chart))

    def copy_chart(self, name: str, aliases: Iterable[str] = (), chart: str = CHART) -> str:
        """Returns the directory of a copy of a chart or, with aliases, of a parent chart that includes it under each of them."""
        directory = os.path.join(self._overlays, name)
        shutil.copytree(os.path.join(self._root, chart), os.path.join(directory, "charts", "kvctrl") if aliases else directory)
        if aliases:
            dependencies = [{"name": "kvctrl", "version": ">=0.0.0-0", "alias": alias} for alias in aliases]
            with open(os.path.join(directory, "Chart.yaml"), "w") as file:
                json.dump({"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies}, file)
        return directory

    def dry_run(self, manifests: str) -> list[Resource]:
        """Returns the resources as the API server would store them. Unknown fields and Pod Security warnings are errors."""
        output = self._api.run("kubectl", "create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "--output=json",
                               "--filename=-", stdin=manifests)
        return [json.loads(text) for text in re.findall(r"(?ms)^\{$.*?^\}$", output)]

    def submit_options(self) -> None:
        """Submits a release for each entry of OPTIONS as a dry run."""
        for resource in self.dry_run("".join(self.render(release, values) for release, values in OPTIONS.items())):
            self._releases.setdefault(resource["metadata"]["labels"]["app.kubernetes.io/instance"], []).append(resource)

    def option(self, release: str, kind: str, name_suffix: str = "kvctrl") -> Resource:
        """Returns a resource of a release in OPTIONS."""
        return find(self._releases[release], kind, name_suffix)

    def pod_rejections(self) -> dict[str, str]:
        """Creates each release's pod as a dry run, and returns the API server's errors by release."""
        errors = {release: self.pod_rejection(find(resources, "StatefulSet", "")["spec"]["template"]["spec"])
                  for release, resources in self._releases.items()}
        return {release: error for release, error in errors.items() if error}

    def pod_rejection(self, spec: Resource) -> str:
        volumes = {name: {"name": name, "persistentVolumeClaim": {"claimName": name}} for name in ("data", "backup")}
        volumes.update({volume["name"]: volume for volume in spec.get("volumes", [])})
        pod_spec = {**spec, "serviceAccountName": "default", "volumes": list(volumes.values())}
        try:
            self._api.request("POST", f"/api/v1/namespaces/{RESTRICTED_NAMESPACE}/pods?dryRun=All", {"metadata": {"name": "pod"}, "spec": pod_spec})
        except APIError as error:
            return str(error)
        return ""

    def kustomize(self, name: str, overlay: str) -> str:
        """Renders an overlay, in which ../kubernetes is the base, with the optional ServiceMonitor and NetworkPolicy."""
        directory = os.path.join(self._overlays, name)
        os.makedirs(directory)
        shutil.copy(os.path.join(self._root, KUSTOMIZE_BASE, "servicemonitor.yaml"), directory)
        overlay = overlay.replace("[../kubernetes]", "[../kubernetes, servicemonitor.yaml]")
        with open(os.path.join(directory, "kustomization.yaml"), "w") as file:
            file.write(f"{overlay}\nnamespace: {RESTRICTED_NAMESPACE}\ncomponents: [../kubernetes/network-policy, ../kubernetes/tokens]\n")
        return self._api.run("kubectl", "kustomize", directory)

    def selector_errors(self, installations: list[str]) -> list[str]:
        """Returns the selectors in the restricted namespace that match anything other than their own installation."""
        def in_namespace(group: str, plural: str, labels: dict[str, str] | None = None) -> list[Resource]:
            return self._api.list(f"{group}/namespaces/{RESTRICTED_NAMESPACE}/{plural}", labels)

        def owner(resource: Resource) -> str:
            return max((name for name in installations if resource["metadata"]["name"].startswith(name)), key=len)

        wait_until("the StatefulSets have created their pods", lambda: len(in_namespace("/api/v1", "pods")) == 3 * len(installations),
                   TIMEOUT_SECONDS)
        errors = []
        for group, plural in (("/api/v1", "services"), ("/apis/apps/v1", "statefulsets"), ("/apis/policy/v1", "poddisruptionbudgets"),
                              ("/apis/networking.k8s.io/v1", "networkpolicies"), ("/apis/monitoring.coreos.com/v1", "servicemonitors")):
            resources = in_namespace(group, plural)
            if {owner(resource) for resource in resources} != set(installations):
                errors.append(f"an installation has no {plural}")
            for resource in resources:
                # A ServiceMonitor must select its installation's peer Service, and everything else its three pods.
                if plural == "servicemonitors":
                    target, suffixes = "services", ["peers"]
                else:
                    target, suffixes = "pods", ["0", "1", "2"]
                want = [f"{owner(resource)}-{suffix}" for suffix in suffixes]
                selectors = [resource["spec"]["selector"]] if plural == "services" else match_labels(resource["spec"])
                for labels in selectors:
                    got = sorted(match["metadata"]["name"] for match in in_namespace("/api/v1", target, labels))
                    if got != want:
                        errors.append(f"{plural}/{resource['metadata']['name']} selects {got}, want {want}")
        return errors


def extract_released_chart(root: str, directory: str) -> str:
    """Returns the path of the last release's chart."""
    archive = subprocess.run(["git", "-C", root, "archive", RELEASED_COMMIT, "deploy"], capture_output=True)
    if archive.returncode:
        raise CannotHave(f"git has no commit {RELEASED_COMMIT} with the released chart: fetch the whole history")
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return os.path.join(directory, CHART)


def error_of(command: Callable[[], object]) -> str:
    """Returns the error of a command, or an empty string."""
    try:
        command()
    except CommandError as error:
        return str(error)
    return ""


def find(resources: list[Resource], kind: str, name_suffix: str) -> Resource:
    return next(resource for resource in resources if resource["kind"] == kind and resource["metadata"]["name"].endswith(name_suffix))


def match_labels(value: Any) -> list[dict[str, str]]:
    """Returns all matchLabels selectors in a value, at any depth."""
    if isinstance(value, dict):
        return [value["matchLabels"]] if "matchLabels" in value else match_labels(list(value.values()))
    return [labels for item in value for labels in match_labels(item)] if isinstance(value, list) else []


def config_of(config_map: Resource) -> dict[str, Any]:
    """Parses the chart's config file, which has one JSON value per line."""
    lines = (line.partition(": ") for line in config_map["data"]["config.yaml"].splitlines())
    return {key: json.loads(value) for key, _, value in lines}


def container_of(stateful_set: Resource) -> Resource:
    container: Resource = stateful_set["spec"]["template"]["spec"]["containers"][0]
    return container


def normalize(resources: list[Resource]) -> dict[str, Any]:
    """Returns the fields of an installation named kvctrl that must be the same with Helm and with kustomize, by path."""
    fields: dict[str, Any] = {}

    def add(path: str, value: Any) -> None:
        if isinstance(value, dict) and value:
            for key, item in value.items():
                if key not in IGNORED_FIELDS:
                    add(f"{path}.{key}", item)
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            if path.endswith(".ports") and "port" in value[0]:  # The order of ports does not matter.
                value = sorted(value, key=lambda item: item["port"])
            for index, item in enumerate(value):
                add(f"{path}[{item.get('mountPath') or item.get('name') or index}]", item)
        else:
            fields[path] = value

    for resource in resources:
        if resource["kind"] not in ("ConfigMap", "Pod"):  # The pod is that of helm test.
            add(f"{resource['kind']}/{resource['metadata']['name']}", resource)
    stateful_set = find(resources, "StatefulSet", "kvctrl")
    pod_spec = stateful_set["spec"]["template"]["spec"]
    add("secretVolumes", [volume for volume in pod_spec["volumes"] if "secret" in volume])
    add("mountPaths", sorted(mount["mountPath"] for mount in container_of(stateful_set)["volumeMounts"]))
    add("settings", settings_of(resources))
    return fields


# The installations differ on purpose in their labels and image name, and in how they pass settings to kvctrld.
IGNORED_FIELDS = {"metadata", "status", "selector", "matchLabels", "clusterIPs", "image", "imagePullPolicy", "command", "env",
                  "enableServiceLinks", "volumes", "volumeMounts"}


def settings_of(resources: list[Resource]) -> dict[str, Any]:
    """Returns the kvctrld settings and secrets of an installation, with Service names reduced to their short form."""
    container = container_of(find(resources, "StatefulSet", "kvctrl"))
    variables = {variable["name"]: variable.get("value") or variable["valueFrom"] for variable in container["env"]}
    settings: dict[str, Any] = {"preStop": container["lifecycle"]["preStop"]["exec"]["command"]}
    if "KVCTRL_CONFIG" in variables:
        config = config_of(find(resources, "ConfigMap", "-config"))
        settings.update({key: ",".join(value) if isinstance(value, list) else str(value) for key, value in config.items()})
    # The kustomize manifests set defaults in the container's shell command, as in: export KVCTRL_X="${KVCTRL_X-default}".
    for name, default in re.findall(r'export (KVCTRL_\w+)="\$\{\w+-(.*)\}"', " ".join(container["command"])):
        variables[name] = default.replace("$SET", variables["SET"]).replace("$PEERS", variables["PEERS"]).replace("$POD", "$(POD)")
    for name, value in variables.items():
        # Only the chart sets the node ID, because existing kustomize installations have generated IDs.
        if name.startswith(("KVCTRL_", "LMCACHE_")) and name not in ("KVCTRL_CONFIG", "KVCTRL_ADDR", "KVCTRL_NODE_ID"):
            settings[name.removeprefix("KVCTRL_").lower().replace("_", "-")] = value
    return {key: value.replace(f".{RESTRICTED_NAMESPACE}.svc", "") if isinstance(value, str) else value for key, value in settings.items()}
