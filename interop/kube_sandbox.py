"""A stand-in for the container runtime: a pod's namespaces, root file system, volumes and environment."""

from __future__ import annotations

import base64
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys

from kube_api import API_PORT, APIError, ControlPlane, Resource
from kube_network import API_SERVER_IP, Network
from processes import Process

# The "image" of every container consists of these host paths and the kvctrld under test.
IMAGE_PATHS = ("/bin", "/dev", "/lib", "/lib64", "/proc", "/usr", "/etc/hosts", "/etc/resolv.conf", sys.base_prefix)
IMAGE_PATH_VARIABLE = f"/image:{sys.base_prefix}/bin:/usr/bin:/bin"
IMAGE_VARIABLES = {"KVCTRL_DATA_DIR": "/data"}  # ENV in the Dockerfile
START_TIMEOUT_SECONDS = 60


class Sandbox:
    """The network and mount namespaces of one pod. All containers of the pod share one root directory."""

    def __init__(self, api: ControlPlane, pod: Resource, directory: str, claims_directory: str) -> None:
        self._api = api
        self._pod = pod
        self._directory = directory
        self._claims_directory = claims_directory
        self._root = os.path.join(directory, "root")
        self._namespace_path = f"/api/v1/namespaces/{pod['metadata']['namespace']}"
        self.ip = ""
        self.pid = 0  # of the process that keeps the namespaces alive

    def start(self, network: Network, kvctrld: str) -> None:
        mounts = {path: path for path in IMAGE_PATHS if os.path.exists(path)}
        mounts["/image/kvctrld"] = kvctrld
        spec = self._pod["spec"]
        volumes = {volume["name"]: volume for volume in spec.get("volumes", [])}
        for container in spec.get("initContainers", []) + spec["containers"]:
            for mount in container.get("volumeMounts", []):
                mounts[mount["mountPath"]] = self._prepare_volume(volumes[mount["name"]])

        script = ["set -e", "umask 022", "mount -t sysfs sysfs /sys"]  # a new sysfs lists the pod's network devices for P2P
        for target, source in mounts.items():
            mount_point = self._root + target
            directory = mount_point if os.path.isdir(source) else os.path.dirname(mount_point)
            script.append(shlex.join(["mkdir", "-p", directory]))
            if directory != mount_point:
                script.append(shlex.join(["touch", mount_point]))
            script.append(shlex.join(["mount", "--rbind", source, mount_point]))
        script += ["echo started", "exec sleep infinity"]
        os.makedirs(self._directory, exist_ok=True)
        self._process = Process("sandbox", ["unshare", "--net", "--mount", "sh", "-c", "\n".join(script)],
                                os.path.join(self._directory, "sandbox.log"), None, self._directory, answers=True)
        self._process.answer(START_TIMEOUT_SECONDS)
        self.pid = self._process.popen.pid
        self.ip = network.attach(self.pid)

    def stop(self) -> None:
        self._process.kill()
        Process.started.remove(self._process)

    def connected_ips(self, port: int) -> set[str]:
        """Returns the IP addresses to which the pod has an established connection on a port."""
        with open(f"/proc/{self.pid}/net/tcp") as file:
            remotes = [fields[2].split(":") for fields in map(str.split, file) if fields[3] == "01"]
        return {socket.inet_ntoa(int(ip, 16).to_bytes(4, sys.byteorder)) for ip, remote_port in remotes if int(remote_port, 16) == port}

    def environment(self, container: Resource) -> dict[str, str]:
        """Returns the variables that the kubelet and the pod spec give to a container."""
        variables = {"KUBERNETES_SERVICE_HOST": API_SERVER_IP, "KUBERNETES_SERVICE_PORT": str(API_PORT)}
        for variable in container.get("env", []):
            value = self._resolve(variable["valueFrom"]) if "valueFrom" in variable else expand(variable.get("value", ""), variables)
            if value is not None:
                variables[variable["name"]] = value
        return variables

    def arguments(self, container: Resource) -> list[str]:
        """Returns a container's command line."""
        variables = self.environment(container)
        return [expand(word, variables) for word in container["command"] + container.get("args", [])]

    def command(self, container: Resource, arguments: list[str], own_pid_namespace: bool = False) -> list[str]:
        """Returns the host command that runs the arguments in a container."""
        variables = {"PATH": IMAGE_PATH_VARIABLE, **IMAGE_VARIABLES, **self.environment(container)}
        command = ["nsenter", f"--target={self.pid}", "--net", "--mount"]
        if own_pid_namespace:
            command += ["unshare", "--pid", "--fork", "--kill-child", f"--mount-proc={self._root}/proc"]
        command.append("chroot")
        security = self._pod["spec"].get("securityContext", {})
        if "runAsUser" in security and can_switch_user():
            command.append(f"--userspec={security['runAsUser']}:{security['runAsGroup']}")
        return [*command, self._root, "env", "-i", *(f"{name}={value}" for name, value in variables.items()), *arguments]

    def run_hook(self, container: Resource, arguments: list[str], log_path: str, timeout: float) -> int:
        """Runs a lifecycle hook and returns its exit code. As in a pod, only the output of process 1 reaches the log."""
        process_one = ["sh", "-c", '("$@" >/dev/null 2>&1); exit $?', "sh", *arguments]
        with open(log_path, "ab") as log:
            command = self.command(container, process_one, own_pid_namespace=True)
            return subprocess.run(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, timeout=timeout).returncode

    def _resolve(self, source: Resource) -> str | None:
        if "fieldRef" in source:
            fields = {"metadata.name": self._pod["metadata"]["name"], "metadata.namespace": self._pod["metadata"]["namespace"],
                      "spec.nodeName": self._pod["spec"]["nodeName"], "status.podIP": self.ip}
            return str(fields[source["fieldRef"]["fieldPath"]])
        reference = source["secretKeyRef"]
        data = self._read_secret(reference["name"], reference.get("optional", False))
        if reference["key"] not in data and reference.get("optional"):
            return None
        return data[reference["key"]]

    def _prepare_volume(self, volume: Resource) -> str:
        """Creates the directory of a volume, and returns its path."""
        if "persistentVolumeClaim" in volume:
            claim = self._api.request("GET", f"{self._namespace_path}/persistentvolumeclaims/{volume['persistentVolumeClaim']['claimName']}")
            directory = os.path.join(self._claims_directory, claim["metadata"]["uid"])
        elif "hostPath" in volume:
            directory = volume["hostPath"]["path"]
        else:
            directory = os.path.join(self._directory, "volumes", volume["name"])
        os.makedirs(directory, exist_ok=True)
        os.chmod(directory, 0o777 if "persistentVolumeClaim" in volume or "emptyDir" in volume else 0o755)
        for name, content in self._volume_files(volume).items():
            path = os.path.join(directory, name)
            with open(path, "w") as file:
                file.write(content)
            os.chmod(path, 0o644)
        return directory

    def _volume_files(self, volume: Resource) -> dict[str, str]:
        if "configMap" in volume:
            try:
                return dict(self._api.request("GET", f"{self._namespace_path}/configmaps/{volume['configMap']['name']}")["data"])
            except APIError as error:
                if error.status == 404 and volume["configMap"].get("optional"):
                    return {}
                raise
        if "secret" in volume:
            data = self._read_secret(volume["secret"]["secretName"], volume["secret"].get("optional", False))
            return data and {item["path"]: data[item["key"]] for item in volume["secret"].get("items", [])} or data
        if "projected" in volume:  # the service account's credentials
            account_path = f"{self._namespace_path}/serviceaccounts/{self._pod['spec']['serviceAccountName']}"
            token = self._api.request("POST", f"{account_path}/token", {"spec": {}})["status"]["token"]
            with open(self._api.ca_file) as ca:
                return {"token": token, "ca.crt": ca.read(), "namespace": self._pod["metadata"]["namespace"]}
        return {}

    def _read_secret(self, name: str, optional: bool) -> dict[str, str]:
        try:
            data = self._api.request("GET", f"{self._namespace_path}/secrets/{name}")["data"]
        except APIError as error:
            if error.status == 404 and optional:
                return {}
            raise
        return {key: base64.b64decode(value).decode() for key, value in data.items()}


def expand(text: str, variables: dict[str, str]) -> str:
    """Replaces $(NAME) as Kubernetes does: a reference to an undefined variable stays unchanged."""
    return re.sub(r"\$\((\w+)\)", lambda match: variables.get(match[1], match[0]), text)


def can_switch_user() -> bool:
    """Reports whether user IDs other than root exist. An unprivileged user namespace maps only one ID."""
    with open("/proc/self/uid_map") as file:
        return sum(int(line.split()[2]) for line in file) > 65535


def missing_programs() -> list[str]:
    """Returns the system programs that the test needs and the PATH lacks."""
    return [program for program in ("chroot", "ip", "mount", "nsenter", "openssl", "unshare") if not shutil.which(program)]
