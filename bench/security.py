"""Gives a benchmark's replicas the certificates and API tokens of `kvctrld init`."""

import os
import ssl
import subprocess
from pathlib import Path

from controllers import Endpoint

INSTALLED_AT = "/etc/kvctrl"


def secure(binary: str, home: str, endpoints: list[Endpoint]) -> tuple[list[list[str]], list[str]]:
    """Runs `kvctrld init` and switches the endpoints to HTTPS. Returns the flags of each replica, and those of the load generator."""
    directory = Path(home, "init")
    command = [binary, "init", str(directory)]
    for i, endpoint in enumerate(endpoints, 1):
        endpoint.host = f"127.0.0.{i}"  # init wants a machine for each replica
        command += ["--replica", f"kv-{i}={endpoint.host}"]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env={k: v for k, v in os.environ.items() if not k.startswith("KVCTRL")})
    ca, token = directory / "operator" / "ca.crt", directory / "operator" / "token"
    for endpoint in endpoints:
        endpoint.tls, endpoint.token = ssl.create_default_context(cafile=ca), token.read_text().strip()
    replica_flags = [file_flags(directory / f"kv-{i}" / "kvctrl") for i in range(1, len(endpoints) + 1)]
    return replica_flags, ["--cacert", str(ca), "--token-file", str(token)]


def file_flags(directory: Path) -> list[str]:
    """Returns the settings in a replica's directory that name its files, as flags. The benchmark chooses the addresses itself."""
    flags = []
    for line in (directory / "replica.env").read_text().splitlines():
        variable, _, value = line.partition("=")
        if value.startswith(INSTALLED_AT):
            flags += ["--" + variable.removeprefix("KVCTRL_").lower().replace("_", "-"), value.replace(INSTALLED_AT, str(directory))]
    return flags
