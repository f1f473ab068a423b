"""Runs kvctrld init, and adapts what it writes to a single machine. Only paths and port numbers change."""

import os
import re
import shlex
import ssl
import subprocess


def inherited_environment() -> dict[str, str]:
    """Returns the caller's environment without the variables that configure kvctrld and HAProxy."""
    return {name: value for name, value in os.environ.items() if not name.startswith(("KVCTRL", "LMCACHE", "FRONT_"))}


class ClusterFiles:
    """The directory of kvctrld init. Each subdirectory stands for /etc on one machine."""

    def __init__(self, binary: str, run_dir: str, flags: list[str], ports: dict[int, int]) -> None:
        """ports maps the standard port numbers to the test's."""
        self._directory, self._ports = os.path.join(run_dir, "kvctrl-cluster"), ports
        subprocess.run([binary, "init", self._directory, *flags], env=inherited_environment(), check=True,
                       stdout=subprocess.DEVNULL, timeout=60)
        self.tls = ssl.create_default_context(cafile=self.path("operator/ca.crt"))

    def path(self, name: str) -> str:
        return os.path.join(self._directory, name)

    def read(self, name: str) -> str:
        with open(self.path(name)) as file:
            return file.read().strip()

    def environment(self, machine: str, name: str) -> dict[str, str]:
        """Returns the environment that systemd would give to a service with this file."""
        text = re.sub(r"(?<=[:=])\d{4}\b", lambda port: str(self._ports.get(int(port[0]), port[0])), self.read(f"{machine}/{name}"))
        variables = (word.split("=", 1) for word in shlex.split(text, comments=True))
        return inherited_environment() | {key: value.replace("/etc/", self.path(machine) + "/") for key, value in variables}
