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
RELEASED_COMMIT = "180680e2"  # version 0.17.0
TIMEOUT_SECONDS = 120

CUSTOM_RESOURCES = {
    "ServiceMonitor": "monitoring.coreos.com/v1",
    "PrometheusRule": "monitoring.coreos.com/v1",
    "PodMonitor": "monitoring.coreos.com/v1",
}
# The API path and plural name of each kind of resource that has a label selector.
KINDS_WITH_SELECTORS = (
    ("/api/v1", "services"),
    ("/apis/apps/v1", "statefulsets"),
    ("/apis/policy/v1", "poddisruptionbudgets"),
    ("/apis/networking.k8s.io/v1", "networkpolicies"),
    ("/apis/monitoring.coreos.com/v1", "servicemonitors"),
)
# Helm and kustomize differ on purpose in their labels and image name, and in how they pass settings to kvctrld.
IGNORED_FIELDS = {"metadata", "status", "selector", "matchLabels", "clusterIPs", "image", "imagePullPolicy", "command",
                  "env", "enableServiceLinks", "volumes", "volumeMounts"}
POD_MAP = {"kubernetes": {"selector": "app=vllm", "port": 8000}}
NAMED_CLIENTS: dict[str, Any] = {"networkPolicy": {"clients": [{"podSelector": {}}]}}

# Sets of chart values. Each is rendered as a release with the name of its key.
OPTIONS: dict[str, dict[str, Any]] = {
    "defaults": {},
    "one-replica": {"replicaCount": 1},
    "five-replicas": {"replicaCount": 5},
    "five-bootstrap": {"replicaCount": 5, "config": {"bootstrap-expect": 5}},
    "image": {
        "image": {"repository": "registry.example/kvctrld", "tag": "1.0"},
        "imagePullSecrets": [{"name": "registry"}],
    },
    "sizes": {
        "resources": {"requests": {"memory": "1.5G"}, "limits": {"memory": "1.5G"}},
        "persistence": {"size": "1Ti", "storageClass": "ssd"},
    },
    "no-limit": {"resources": {"limits": None}, "preStopDelaySeconds": 0},
    "auth": {"auth": {"existingSecret": "tokens"}},
    "tls": {"tls": {"existingSecret": "tls"}},
    "mutual-tls": {
        "tls": {"existingSecret": "tls", "peer": False},
        "config": {"tls-ca": "/etc/kvctrl-tls/ca.crt"},
        "serviceMonitor": {"enabled": True},
    },
    "own-firewall": {"auth": {"existingSecret": "tokens"}, "networkPolicy": {"enabled": False}, "config": {"trustPeerNetwork": True}},
    "secure": {"auth": {"existingSecret": "tokens"}, "tls": {"existingSecret": "tls"}, "networkPolicy": {"enabled": False}},
    "event-ports": {"service": {"kvEventPorts": [5601]}},
    "mp-only": {"inProcess": {"enabled": False}},
    "external": {
        "auth": {"existingSecret": "tokens"},
        "httpService": {"enabled": True, "type": "NodePort"},
        "service": {"kvEventPorts": [5601]},
    },
    "monitoring": {
        "serviceMonitor": {"enabled": True, "labels": {"release": "prometheus"}},
        "prometheusRule": {"enabled": True},
        "grafanaDashboard": {"enabled": True},
    },
    "llm-d": {"llmd": {"enabled": True, "routerSelector": {"llm-d-router-gateway": "llm-d-epp"}}, "podMap": POD_MAP},
    "namespaces": {"podMap": {"kubernetes": [
        {**POD_MAP["kubernetes"], "namespace": "default"},
        {**POD_MAP["kubernetes"], "namespace": "*"},
    ]}},
    "openshift": {"openshift": {"enabled": True}},
    "config": {
        "config": {
            "controller_port": 9100,
            "coordinator-port": 0,
            "peer-addr": "0.0.0.0:9500",
            "monitor-ports": {"pull": 8301, "reply": 8401},
            "health_check_interval": -1,
            "token-disk": 17179869184,
            "advertise-url": "http://kvctrl.example",
        },
    },
    "scheduling": {
        "nodeSelector": {"pool": "cpu"},
        "tolerations": [{"operator": "Exists"}],
        "affinity": {"nodeAffinity": {}},
        "topologySpreadConstraints": [
            {"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": {}},
        ],
        "podLabels": {"team": "llm"},
        "podAnnotations": {"owner": "llm"},
        "rbac": {"create": False},
        "extraEnv": [{"name": "GOMEMLIMIT", "value": "1GiB"}],
        "extraVolumes": [{"name": "backups", "emptyDir": {}}],
        "extraVolumeMounts": [{"name": "backups", "mountPath": "/backups"}],
    },
    "backup": {"backup": {"enabled": True, "size": "100Gi"}},
    "l2-limit": {"l2": {"limit": "500Gi"}},
    "l2-limits": {"l2": {"limit": ["fs=500GiB", "s3=declared"], "maxIdle": "7d"}},
    "shared-backup": {"backup": {"enabled": True, "existingClaim": "backups"}},
    # The values that users know from other charts, and config keys in camelCase.
    "habits": {
        "auth": {"existingSecret": "tokens"},
        "global": {"imageRegistry": "mirror.example", "imagePullSecrets": ["mirror"]},
        "image": {"tag": "1.0"},
        "commonLabels": {"team": "llm"},
        "commonAnnotations": {"owner": "llm"},
        "podDisruptionBudget": {"enabled": False},
        "serviceAccount": {"name": "kv", "annotations": {"role": "kv"}},
        "podSecurityContext": {"runAsUser": 2000},
        "service": {"type": "NodePort", "ipFamilyPolicy": "PreferDualStack"},
        "securityContext": {"readOnlyRootFilesystem": False},
        "config": {"instanceTimeout": "60s", "readyDNSName": "ready", "l2MaxIdle": "1d", "joinCA": "ca.crt"},
    },
    "own-registry": {
        "global": {"imageRegistry": "mirror.example"},
        "image": {"repository": "localhost:5000/kvctrld", "tag": "1.0"},
    },
    "blanks": {
        "auth": {"existingSecret": "tokens"},
        "config": {"auth-file": None},
        "rbac": {"create": None},
        "networkPolicy": {"enabled": None, "clients": [{"podSelector": {}}]},
        "preStopDelaySeconds": None,
        "image": {"pullPolicy": None},
        "serviceMonitor": {"enabled": True, "interval": None},
        "backup": None,
        "serviceAccount": None,
    },
    "blank-secret": {"tls": {"existingSecret": None}},
    "a-release-name-that-has-the-maximum-length-of-53-char": {},
}


class Manifests:
    """Renders the chart and the kustomize manifests, and submits them to the API server.

    By default, it uses a namespace that enforces the restricted Pod Security level.
    """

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
        """Renders a release, whose clients are the namespace unless the values have a networkPolicy."""
        stdin = json.dumps({**NAMED_CLIENTS, **values})
        return self._api.run("helm", "template", release, chart, "--namespace", namespace, "--values=-", stdin=stdin)

    def render_error(self, values: dict[str, Any], chart: str = CHART) -> str:
        """Returns Helm's error for the values, or an empty string."""
        return error_of(lambda: self.render("kvctrl", values, chart))

    def copy_chart(self, name: str, aliases: Iterable[str] = (), chart: str = CHART) -> str:
        """Copies a chart, and returns the directory of the copy.

        With aliases, the directory holds a parent chart instead, which includes the copy under each alias.
        """
        source = os.path.join(self._root, chart)
        directory = os.path.join(self._overlays, name)
        if not aliases:
            shutil.copytree(source, directory)
            return directory
        shutil.copytree(source, os.path.join(directory, "charts", "kvctrl"))
        dependencies = [{"name": "kvctrl", "version": ">=0.0.0-0", "alias": alias} for alias in aliases]
        with open(os.path.join(directory, "Chart.yaml"), "w") as file:
            json.dump({"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies}, file)
        return directory

    def dry_run(self, manifests: str, warnings_as_errors: bool = True) -> list[Resource]:
        """Returns the resources as the API server would store them. Unknown fields and Pod Security warnings are errors."""
        output = self._api.run("kubectl", "create", "--dry-run=server", "--validate=strict",
                               f"--warnings-as-errors={warnings_as_errors}", "--output=json", "--filename=-", stdin=manifests)
        # kubectl prints a sequence of indented JSON objects, whose outer braces are on lines of their own.
        return [json.loads(text) for text in re.findall(r"(?ms)^\{$.*?^\}$", output)]

    def submit_options(self) -> None:
        """Submits a release for each entry of OPTIONS as a dry run."""
        manifests = "".join(self.render(release, values) for release, values in OPTIONS.items())
        for resource in self.dry_run(manifests):
            release = resource["metadata"]["labels"]["app.kubernetes.io/instance"]
            self._releases.setdefault(release, []).append(resource)

    def option(self, release: str, kind: str, name_suffix: str = "kvctrl") -> Resource:
        """Returns a resource of a release in OPTIONS."""
        return find(self._releases[release], kind, name_suffix)

    def pod_rejections(self) -> dict[str, str]:
        """Creates each release's pod as a dry run, and returns the API server's errors by release."""
        errors = {}
        for release, resources in self._releases.items():
            pod_spec = find(resources, "StatefulSet", "")["spec"]["template"]["spec"]
            if error := self.pod_rejection(pod_spec):
                errors[release] = error
        return errors

    def pod_rejection(self, spec: Resource) -> str:
        """Creates a pod as a dry run, and returns the API server's error or an empty string."""
        # Add the volumes that the StatefulSet controller would create from the claim templates.
        volumes = {name: {"name": name, "persistentVolumeClaim": {"claimName": name}} for name in ("data", "backup")}
        volumes.update({volume["name"]: volume for volume in spec.get("volumes", [])})
        pod_spec = {**spec, "serviceAccountName": "default", "volumes": list(volumes.values())}
        pod = {"metadata": {"name": "pod"}, "spec": pod_spec}
        try:
            self._api.request("POST", f"/api/v1/namespaces/{RESTRICTED_NAMESPACE}/pods?dryRun=All", pod)
        except APIError as error:
            return str(error)
        return ""

    def kustomize(self, name: str, overlay: str, components: Iterable[str] = ("network-policy", "tokens")) -> str:
        """Renders an overlay, in which ../kubernetes is the base, with the optional ServiceMonitor and components."""
        directory = os.path.join(self._overlays, name)
        os.makedirs(directory)
        shutil.copy(os.path.join(self._root, KUSTOMIZE_BASE, "servicemonitor.yaml"), directory)
        overlay = overlay.replace("[../kubernetes]", "[../kubernetes, servicemonitor.yaml]")
        with open(os.path.join(directory, "kustomization.yaml"), "w") as file:
            file.write(f"{overlay}\n"
                       f"namespace: {RESTRICTED_NAMESPACE}\n"
                       f"components: {[f'../kubernetes/{component}' for component in components]}\n")
        return self._api.run("kubectl", "kustomize", directory)

    def selector_errors(self, installations: list[str]) -> list[str]:
        """Returns the selectors in the restricted namespace that match anything other than their own installation."""
        def owner(resource: Resource) -> str:
            """Returns the installation whose name is the longest prefix of the resource's name."""
            prefixes = [name for name in installations if resource["metadata"]["name"].startswith(name)]
            return max(prefixes, key=len)

        def has_all_pods() -> bool:
            return len(self._list("/api/v1", "pods")) == 3 * len(installations)

        wait_until("the StatefulSets have created their pods", has_all_pods, TIMEOUT_SECONDS)
        errors = []
        for group, plural in KINDS_WITH_SELECTORS:
            resources = self._list(group, plural)
            if {owner(resource) for resource in resources} != set(installations):
                errors.append(f"an installation has no {plural}")
            for resource in resources:
                errors += self._check_selectors(plural, resource, owner(resource))
        return errors

    def _check_selectors(self, plural: str, resource: Resource, installation: str) -> list[str]:
        """A ServiceMonitor must select its installation's peer Service, and every other resource its three pods."""
        if plural == "servicemonitors":
            target = "services"
            want = [f"{installation}-peers"]
        else:
            target = "pods"
            want = [f"{installation}-{ordinal}" for ordinal in range(3)]
        selectors = [resource["spec"]["selector"]] if plural == "services" else match_labels(resource["spec"])
        errors = []
        for labels in selectors:
            if labels.get("app.kubernetes.io/name", "").endswith("-test"):  # The pod of helm test is not running.
                continue
            got = sorted(match["metadata"]["name"] for match in self._list("/api/v1", target, labels))
            if got != want:
                errors.append(f"{plural}/{resource['metadata']['name']} selects {got}, want {want}")
        return errors

    def _list(self, group: str, plural: str, labels: dict[str, str] | None = None) -> list[Resource]:
        return self._api.list(f"{group}/namespaces/{RESTRICTED_NAMESPACE}/{plural}", labels)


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
    """Returns the first resource of a kind whose name has the suffix. An empty suffix matches every name."""
    of_kind = (resource for resource in resources if resource["kind"] == kind)
    return next(resource for resource in of_kind if resource["metadata"]["name"].endswith(name_suffix))


def match_labels(value: Any) -> list[dict[str, str]]:
    """Returns all matchLabels selectors in a value, at any depth."""
    if isinstance(value, dict):
        if "matchLabels" in value:
            return [value["matchLabels"]]
        value = list(value.values())
    selectors = []
    if isinstance(value, list):
        for item in value:
            selectors += match_labels(item)
    return selectors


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
        """Flattens a value into fields, under paths such as Service/kvctrl.spec.ports[http].port."""
        if isinstance(value, dict) and value:
            for key, item in value.items():
                if key not in IGNORED_FIELDS:
                    add(f"{path}.{key}", item)
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            if path.endswith(".ports") and "port" in value[0]:  # The order of ports does not matter.
                value = sorted(value, key=lambda item: item["port"])
            for index, item in enumerate(value):
                identity = item.get("mountPath") or item.get("name") or index
                add(f"{path}[{identity}]", item)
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


def settings_of(resources: list[Resource]) -> dict[str, Any]:
    """Returns the kvctrld settings and secrets of an installation, with Service names reduced to their short form."""
    container = container_of(find(resources, "StatefulSet", "kvctrl"))
    variables = {variable["name"]: variable.get("value") or variable["valueFrom"] for variable in container["env"]}
    settings: dict[str, Any] = {"preStop": container["lifecycle"]["preStop"]["exec"]["command"]}
    if "KVCTRL_CONFIG" in variables:
        config = config_of(find(resources, "ConfigMap", "-config"))
        for key, value in config.items():
            settings[key] = ",".join(value) if isinstance(value, list) else str(value)

    # The kustomize manifests set defaults in the container's shell command: export KVCTRL_X="${KVCTRL_X-default}".
    script = " ".join(container["command"])
    for name, default in re.findall(r'export (KVCTRL_\w+)="\$\{\w+-(.*)\}"', script):
        expanded = default.replace("$SET", variables["SET"]).replace("$PEERS", variables["PEERS"])
        variables[name] = expanded.replace("$POD", "$(POD)")

    # Only the chart sets the node ID, because existing kustomize installations have generated IDs.
    ignored_variables = ("KVCTRL_CONFIG", "KVCTRL_ADDR", "KVCTRL_NODE_ID")
    for name, value in variables.items():
        if name.startswith(("KVCTRL_", "LMCACHE_")) and name not in ignored_variables:
            flag = name.removeprefix("KVCTRL_").lower().replace("_", "-")
            settings[flag] = value

    for key, value in settings.items():
        if isinstance(value, str):
            settings[key] = value.replace(f".{RESTRICTED_NAMESPACE}.svc", "")
    return settings
