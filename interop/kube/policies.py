"""Evaluates NetworkPolicies as the Kubernetes API defines them, because no network plugin of the tests enforces them."""

from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from kube.api import Resource
from kube.manifests import find

NO_PORT_LIMIT = [{"port": 1, "endPort": 65535}]


@dataclass(frozen=True)
class Client:
    """A pod, or without a namespace, a client outside the cluster."""

    namespace: str = ""
    labels: dict[str, str] = field(default_factory=dict)
    address: str = "10.0.0.1"


def open_ports(resources: list[Resource], kind: str, client: Client) -> list[int]:
    """Returns the ports of a workload's pods that the policies among the resources open to a client."""
    workload = find(resources, kind, "")
    labels = workload["spec"]["template"]["metadata"]["labels"]
    ports: set[int] = set()
    for policy in resources:
        if policy["kind"] != "NetworkPolicy" or not _selects(policy["spec"]["podSelector"], labels):
            continue
        for rule in policy["spec"]["ingress"]:
            peers = rule.get("from")
            if not peers or any(_is_peer(peer, workload["metadata"]["namespace"], client) for peer in peers):
                for entry in rule.get("ports") or NO_PORT_LIMIT:
                    ports.update(range(entry["port"], entry.get("endPort", entry["port"]) + 1))
    return sorted(ports)


def _is_peer(peer: Resource, own_namespace: str, client: Client) -> bool:
    if "ipBlock" in peer:
        return ip_address(client.address) in ip_network(peer["ipBlock"]["cidr"])
    if not client.namespace:
        return False
    name_label = "kubernetes.io/metadata.name"
    namespaces = peer.get("namespaceSelector", {"matchLabels": {name_label: own_namespace}})
    return _selects(namespaces, {name_label: client.namespace}) and _selects(peer.get("podSelector", {}), client.labels)


def _selects(selector: Resource, labels: dict[str, str]) -> bool:
    if "matchExpressions" in selector:
        raise NotImplementedError("matchExpressions")
    return bool(selector.get("matchLabels", {}).items() <= labels.items())
