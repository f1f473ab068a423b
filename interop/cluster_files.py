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
        self._directory = os.path.join(run_dir, "kvctrl-cluster")
        self._ports = ports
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
        text = self._replace_ports(self.read(f"{machine}/{name}"))
        environment = inherited_environment()
        for assignment in shlex.split(text, comments=True):
            key, value = assignment.split("=", 1)
            environment[key] = value.replace("/etc/", self.path(machine) + "/")
        return environment

    def _replace_ports(self, text: str) -> str:
        """Replaces each standard port number that follows a colon or an equals sign with the test's."""
        def replacement(match: re.Match[str]) -> str:
            return str(self._ports.get(int(match[0]), match[0]))

        return re.sub(r"(?<=[:=])\d{4}\b", replacement, text)
