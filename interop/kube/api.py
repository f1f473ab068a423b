"""A client for the Kubernetes API, and a real control plane without nodes."""

from __future__ import annotations

import http.client
import json
import os
import secrets
import ssl
import subprocess
from functools import cached_property
from typing import Any
from urllib.parse import urlencode

from processes import START, GaveUp, Process, wait_until

Resource = dict[str, Any]

CONTROLLERS = "daemonset,statefulset,serviceaccount"
COMMAND_TIMEOUT_SECONDS = 600
# Fixed addresses are safe in the test's private network namespace. cluster.sh uses the same.
API_SERVER_IP = "10.77.0.1"
API_PORT = 6443
SERVICE_RANGE = "10.96.0.0/24"
NAMESPACE_PATH = "/api/v1/namespaces/default"


class CommandError(Exception):
    """A command exited with a code other than 0."""


class APIError(Exception):
    """The API server responded with an error status."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"HTTP {status}: {message}")
        self.status = status


class Client:
    """Sends requests to an API server, directly or through kubectl and helm. The directory has its credentials."""

    def __init__(self, directory: str, cwd: str) -> None:
        self._directory = directory
        self._cwd = cwd
        inherited = {name: value for name, value in os.environ.items() if name in ("PATH", "LANG", "TMPDIR")}
        # A private HOME and KUBECONFIG keep the commands away from the user's own clusters.
        self.env = {**inherited, "HOME": directory, "KUBECONFIG": self._path("kubeconfig")}

    def request(self, method: str, path: str, body: Any = None, content_type: str = "application/json") -> Resource:
        """Sends a request as the cluster administrator, and returns the response body."""
        connection = http.client.HTTPSConnection(API_SERVER_IP, API_PORT, timeout=COMMAND_TIMEOUT_SECONDS, context=self._tls)
        try:
            headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
            connection.request(method, path, None if body is None else json.dumps(body), headers)
            response = connection.getresponse()
            content = response.read().decode()
        finally:
            connection.close()
        if response.status >= 300:
            raise APIError(response.status, f"{method} {path}: {content}")
        result: Resource = json.loads(content) if content.startswith("{") else {}
        return result

    def list(self, path: str, labels: dict[str, str] | None = None) -> list[Resource]:
        """Returns the resources of a collection that have all the given labels."""
        selector = ",".join(f"{key}={value}" for key, value in (labels or {}).items())
        return list(self.request("GET", f"{path}?{urlencode({'labelSelector': selector})}")["items"])

    def run(self, *command: str, stdin: str = "", cwd: str | None = None) -> str:
        """Runs a command, such as kubectl or helm, against this control plane, and returns its standard output."""
        try:
            done = subprocess.run(command, input=stdin, capture_output=True, text=True, env=self.env, cwd=cwd or self._cwd,
                                  timeout=COMMAND_TIMEOUT_SECONDS)
        except subprocess.TimeoutExpired:
            raise GaveUp(f"not within {COMMAND_TIMEOUT_SECONDS} s: {' '.join(command)}") from None
        if done.returncode:
            raise CommandError(f"{' '.join(command)}: exit code {done.returncode}: {done.stdout[-3000:]}{done.stderr.strip()}")
        return done.stdout

    def shell(self, commands: str) -> str:
        return self.run("bash", "-eo", "pipefail", "-c", commands)

    def define(self, kind: str, api_version: str) -> None:
        """Defines a custom resource without a schema."""
        group, version = api_version.split("/")
        plural = kind.lower() + "s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        self.request("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", {
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {"group": group, "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                     "versions": [{"name": version, "served": True, "storage": True, "schema": schema}]}})
        self.run("kubectl", "wait", "--for=condition=Established", f"crd/{plural}.{group}", f"--timeout={START}s")

    @cached_property
    def _tls(self) -> ssl.SSLContext:
        return ssl.create_default_context(cafile=self._path("api.crt"))

    @cached_property
    def _token(self) -> str:
        with open(self._path("tokens.csv")) as file:
            return file.read().partition(",")[0]

    def _path(self, name: str) -> str:
        return os.path.join(self._directory, name)


class ControlPlane(Client):
    """Runs etcd, kube-apiserver and kube-controller-manager. Unlike cluster.sh, it does not need root."""

    def start(self) -> None:
        os.makedirs(self._directory)
        self.run("sh", "-ec", f"ip link set lo up; ip address add {API_SERVER_IP} dev lo")
        self._write_credentials()
        etcd_url = "http://127.0.0.1:2379"
        self._launch("etcd", f"--data-dir={self._path('etcd')}", f"--listen-client-urls={etcd_url}", f"--advertise-client-urls={etcd_url}")
        key = self._path("api.key")
        api_server = self._launch(
            "kube-apiserver", f"--etcd-servers={etcd_url}", f"--bind-address={API_SERVER_IP}", f"--secure-port={API_PORT}",
            f"--advertise-address={API_SERVER_IP}", f"--service-cluster-ip-range={SERVICE_RANGE}",
            f"--tls-cert-file={self._path('api.crt')}", f"--tls-private-key-file={key}", f"--token-auth-file={self._path('tokens.csv')}",
            "--authorization-mode=RBAC", "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
            "--feature-gates=MutatingAdmissionPolicy=true", "--runtime-config=admissionregistration.k8s.io/v1beta1=true",
            # No controller would remove the taints and finalizers that these plugins add.
            "--disable-admission-plugins=TaintNodesByCondition,StorageObjectInUseProtection")
        wait_until("the API server is ready", self._is_ready, START, api_server)
        manager = self._launch("kube-controller-manager", f"--kubeconfig={self._path('kubeconfig')}", f"--controllers={CONTROLLERS}",
                               "--leader-elect=false", "--secure-port=0")
        wait_until("the controllers are running", lambda: self.list("/api/v1/namespaces/default/serviceaccounts"), START, manager)

    def _is_ready(self) -> bool:
        try:
            self.request("GET", "/readyz")
        except (OSError, APIError):
            return False
        return True

    def _write_credentials(self) -> None:
        certificate, token = self._path("api.crt"), secrets.token_hex(16)
        self.run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", "-subj", "/CN=kubernetes",
                 "-addext", f"subjectAltName=IP:{API_SERVER_IP}", "-keyout", self._path("api.key"), "-out", certificate)
        kubeconfig = {
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {"server": f"https://{API_SERVER_IP}:{API_PORT}", "certificate-authority": certificate}}],
            "users": [{"name": "admin", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        }
        for name, content in {"kubeconfig": json.dumps(kubeconfig), "tokens.csv": f"{token},admin,admin,system:masters\n"}.items():
            with open(os.open(self._path(name), os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
                file.write(content)

    def _launch(self, program: str, *arguments: str) -> Process:
        return Process(program, [program, *arguments], self._path(program + ".log"), self.env, self._directory)
