"""Real MP servers and their engines, on Kubernetes nodes that have no GPU."""

from __future__ import annotations

import json
import os
import subprocess
import urllib.request
from pathlib import Path
from typing import Any

from acceptance.shell import CommandFailed
from engine import INSIDE
from kube.api import NAMESPACE_PATH, Client, Resource
from kube.manual import documented
from processes import START, Process
from release import NIXL_DIRECTORY

IMAGE = "localhost/lmcache"
CHUNK_KIB = 64
L1_SIZE_GB = 0.0625


def cpu_values(venv: str) -> Resource:
    """Returns the values of mpServers with which a small image runs this machine's LMCache."""
    print_prefix = [f"{venv}/bin/python", "-c", "import sys; print(sys.base_prefix)"]
    python_prefix = subprocess.check_output(print_prefix, text=True).strip()
    host_paths = {  # by their path in the container
        "/opt/venv": venv,
        venv: venv,
        python_prefix: python_prefix,
        "/opt/nixl": os.path.join(os.path.dirname(venv), NIXL_DIRECTORY),
        "/opt/inside": INSIDE,
        "/dev/shm": "/dev/shm",  # On a CPU, engines pass their KV cache through shared memory.
    }
    volumes = []
    mounts = []
    for i, (mount_path, host_path) in enumerate(host_paths.items()):
        volumes.append({"name": f"host-{i}", "hostPath": {"path": host_path}})
        mounts.append({"name": f"host-{i}", "mountPath": mount_path, "readOnly": mount_path != "/dev/shm"})
    return {
        "image": {"repository": IMAGE, "tag": "test"},
        "l1SizeGB": L1_SIZE_GB,
        "resources": {"requests": {"cpu": "500m"}},
        # Without a GPU, P2P needs an L1 that is allocated at startup.
        "extraArgs": ["--max-gpu-workers=8", "--no-l1-use-lazy"],
        "extraEnv": [{"name": "PYTHONPATH", "value": "/opt/nixl:/opt/inside/sleeping_nixl"}],
        "extraVolumes": volumes,
        "extraVolumeMounts": mounts,
    }


def adapt_to_cpu(pod_spec: Resource, values: Resource) -> None:
    """Gives the image and the mounts of cpu_values to a pod that is not the chart's."""
    container = pod_spec["containers"][0]
    mounts = [mount for mount in container["volumeMounts"] if mount["mountPath"] != "/dev/shm"]
    container["image"] = f"{IMAGE}:test"
    container["resources"] = values["resources"]
    container["volumeMounts"] = mounts + values["extraVolumeMounts"]
    container["env"] += values["extraEnv"]
    pod_spec["volumes"] += values["extraVolumes"]


def is_ready(pod: Resource) -> bool:
    conditions = {condition["type"]: condition["status"] for condition in pod["status"].get("conditions", [])}
    return conditions.get("Ready") == "True" and "deletionTimestamp" not in pod["metadata"]


class GPUNode:
    """A node with its MP server and its engine, as acceptance.traffic uses it."""

    def __init__(self, name: str, api: Client, cluster_dir: Path) -> None:
        self.name = name
        self._api = api
        self._home = cluster_dir / name
        self.disk = self._home / "cache" / "lmcache"

    def server(self) -> Resource:
        """Returns the server's pod, or an empty resource unless it is ready."""
        pods = self._api.list(f"{NAMESPACE_PATH}/pods", {"app.kubernetes.io/name": "lmcache"})
        return next((pod for pod in pods if is_ready(pod) and pod["spec"]["nodeName"] == self.name), {})

    def process_id(self) -> str:
        """Returns the name of the server's pod, or an empty string unless it is ready."""
        return str(self.server().get("metadata", {}).get("name", ""))

    def is_running(self) -> bool:
        return bool(self.server())

    def get(self, path: str, key: str = "") -> Any:
        """Sends a request to the server's HTTP port."""
        try:
            url = f"http://{self.server()['status']['podIP']}:8080{path}"
            request = urllib.request.Request(url, headers={"Authorization": f"Bearer {key}"})
            with urllib.request.urlopen(request, timeout=30) as response:
                return json.load(response)
        except (KeyError, OSError) as why:
            raise CommandFailed(f"GET {path} on {self.name}: {why}") from None

    def files(self, tenant: str = "*") -> list[Path]:
        return list(self.disk.glob(f"*@{tenant}.data"))

    def start_engine(self, values: Resource) -> None:
        """Creates the guide's vLLM pod. In place of vLLM, a script connects to the address in the pod's settings."""
        name = f"vllm-{self.name}"
        dry_run = ["kubectl", "create", "--dry-run=server", "--output=json", "--filename=-"]
        pod = json.loads(self._api.run(*dry_run, stdin=documented("kind: Pod")))
        pod["metadata"] = {"name": name, "labels": {"llm-d.ai/guide": "lmcache"}}
        pod["spec"].update(nodeSelector={"kubernetes.io/hostname": self.name}, terminationGracePeriodSeconds=1)
        pod["spec"]["containers"][0].update(command=["sleep", "infinity"], args=[])
        adapt_to_cpu(pod["spec"], values)
        self._api.request("POST", f"{NAMESPACE_PATH}/pods", pod)
        self._api.shell(f"kubectl wait --for=condition=Ready pod/{name} --timeout={START}s")

        kv_config = json.loads(self._api.shell(f"kubectl exec {name} -- printenv KV_CONFIG"))
        config = kv_config["kv_connector_extra_config"]
        url = f"{config['lmcache.mp.host']}:{config['lmcache.mp.port']}"
        command = ["kubectl", "exec", "-i", name, "--", "python", "/opt/inside/mp_conversations.py", url, str(CHUNK_KIB)]
        log = self._home / "engine.log"
        self._engine = Process(name, command, str(log), self._api.env, str(self._home), answers=True)

    def await_engine(self) -> None:
        self._engine.answer(START)

    def ask_engine(self, *command: Any) -> Any:
        self._engine.tell(json.dumps(command))
        return json.loads(self._engine.answer(START))
