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
    """Returns the DaemonSet of an LMCacheEngine, with the arguments, variables, labels and probes that the operator generates."""
    name, spec = engine["metadata"]["name"], engine["spec"]
    arguments = [
        "--host", "0.0.0.0", "--port", str(SERVER_PORT), "--http-port", "8080", "--l1-size-gb", f"{spec['l1']['sizeGB']:.1f}",
        "--chunk-size", "256", "--max-workers", "1", "--hash-algorithm", "blake3", "--eviction-policy", "LRU",
        "--eviction-trigger-watermark", "0.80", "--eviction-ratio", "0.20", "--prometheus-port", "9090",
    ]
    env: list[Resource] = [{"name": "LMCACHE_LOG_LEVEL", "value": "INFO"}]
    if coordinator := spec.get("coordinator"):
        arguments += ["--coordinator-url", coordinator["url"], "--coordinator-heartbeat-interval", "5", "--coordinator-event-flush-interval", "1"]
        if coordinator.get("l2EventReporting"):
            arguments.append("--coordinator-event-reporting")
        env.append({"name": "LMCACHE_COORDINATOR_ADVERTISE_IP", "valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}})
    container = {
        "name": "lmcache", "image": "lmcache/vllm-openai", "command": [SERVER_COMMAND, "server"],
        "args": arguments + spec.get("extraArgs", []), "env": env + spec.get("env", []), "volumeMounts": spec.get("volumeMounts", []),
        "readinessProbe": {"tcpSocket": {"port": SERVER_PORT}},
    }
    labels = {**SERVER_LABELS, "app.kubernetes.io/instance": name}
    pod_spec = {"containers": [container], "initContainers": spec.get("initContainers", []), "volumes": spec.get("volumes", [])}
    metadata = {"labels": labels, "annotations": spec.get("podAnnotations", {})}
    return {
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": labels}, "template": {"metadata": metadata, "spec": pod_spec}},
    }
