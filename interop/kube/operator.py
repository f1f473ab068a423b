"""A stand-in for LMCache's operator."""

from __future__ import annotations

from kube.api import Resource

SERVER_COMMAND = "/opt/venv/bin/lmcache"
SERVER_PORT = 5555
SERVER_LABELS = {
    "app.kubernetes.io/name": "lmcache",
    "app.kubernetes.io/managed-by": "lmcache-operator",
    "app.kubernetes.io/component": "cache-engine",
}


def build_daemon_set(engine: Resource) -> Resource:
    """Returns the DaemonSet that the operator would generate for an LMCacheEngine."""
    name = engine["metadata"]["name"]
    spec = engine["spec"]
    labels = {**SERVER_LABELS, "app.kubernetes.io/instance": name}
    template = {
        "metadata": {"labels": labels, "annotations": spec.get("podAnnotations", {})},
        "spec": {
            "containers": [_server_container(spec)],
            "initContainers": spec.get("initContainers", []),
            "volumes": spec.get("volumes", []),
        },
    }
    return {
        "apiVersion": "apps/v1",
        "kind": "DaemonSet",
        "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": template},
    }


def _server_container(spec: Resource) -> Resource:
    """Returns the MP server's container, with the operator's arguments, variables and probe."""
    arguments = [
        "--host", "0.0.0.0",
        "--port", str(SERVER_PORT),
        "--http-port", "8080",
        "--l1-size-gb", f"{spec['l1']['sizeGB']:.1f}",
        "--chunk-size", "256",
        "--max-workers", "1",
        "--hash-algorithm", "blake3",
        "--eviction-policy", "LRU",
        "--eviction-trigger-watermark", "0.80",
        "--eviction-ratio", "0.20",
        "--prometheus-port", "9090",
    ]
    env: list[Resource] = [{"name": "LMCACHE_LOG_LEVEL", "value": "INFO"}]
    if coordinator := spec.get("coordinator"):
        arguments += [
            "--coordinator-url", coordinator["url"],
            "--coordinator-heartbeat-interval", "5",
            "--coordinator-event-flush-interval", "1",
        ]
        if coordinator.get("l2EventReporting"):
            arguments.append("--coordinator-event-reporting")
        pod_ip = {"fieldRef": {"fieldPath": "status.podIP"}}
        env.append({"name": "LMCACHE_COORDINATOR_ADVERTISE_IP", "valueFrom": pod_ip})
    return {
        "name": "lmcache",
        "image": "lmcache/vllm-openai",
        "command": [SERVER_COMMAND, "server"],
        "args": arguments + spec.get("extraArgs", []),
        "env": env + spec.get("env", []),
        "volumeMounts": spec.get("volumeMounts", []),
        "readinessProbe": {"tcpSocket": {"port": SERVER_PORT}},
    }
