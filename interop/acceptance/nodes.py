"""GPU nodes: a real MP server under systemd, started with the example unit, and a scripted engine."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from typing import Any

from acceptance import commands
from acceptance.machines import WORKSTATION, Machines
from engine import INSIDE
from processes import START, Process
from release import Release

CHUNK_KIB = 256  # on each of the engine's two workers
DISK = "/var/cache/lmcache"
AGENT_DATA = "/var/lib/kvctrl-agent"


class Node:
    """The machine of one MP server. It has LMCache, but nothing of kvctrl yet."""

    def __init__(self, name: str, number: int, machines: Machines, release: Release, logs: str) -> None:
        self.name = name
        shared = _directories_of(release)
        self.machine = machines.boot(number, shared)
        self._python = release.python
        self._logs = logs
        machines[WORKSTATION].run(f"echo {self.machine.address} {name} >>/etc/hosts")
        self.machine.run(f"hostname {name}; echo {self.machine.address} {name} >>/etc/hosts")

        self._environment = _environment_of(release)
        # Without a GPU, the server must not insist on the CUDA backend.
        self.machine.write(
            "/etc/systemd/system/lmcache.service.d/test.conf",
            f"[Service]\nEnvironment={shlex.join(self._environment)}\nUnsetEnvironment=LMCACHE_DEVICE_BACKEND\n")
        # An agent must restart within 2 s, but here it competes with the whole fleet for a core.
        self.machine.write("/etc/systemd/system/kvctrld-agent.service.d/test.conf", "[Service]\nNice=-20\n")
        # The shared directories may be below /root.
        venv = shared[0]
        self.machine.run(f"chmod o+x /root; ln -s {shlex.quote(venv)} /opt/lmcache")

    def mount_small_disk(self, mib: int) -> None:
        """Puts the cache and the agent's queue on one small file system, /srv."""
        self.machine.run(f"""mount -t tmpfs -o size={mib}m tmpfs /srv
            for dir in {DISK} {AGENT_DATA}; do mkdir -p $dir /srv$dir; mount --bind /srv$dir $dir; done""")

    def start(self) -> None:
        """Starts the server and its engine, as an ordinary user."""
        self.machine.run(commands.START_SERVER[self.name])
        self._start_engine()

    def restart_engine(self) -> None:
        self._engine.kill()
        self._start_engine()
        self.await_engine()

    def _start_engine(self) -> None:
        script = os.path.join(INSIDE, "mp_conversations.py")
        engine = shlex.join([self._python, script, "tcp://localhost:5555", str(CHUNK_KIB)])
        as_lmcache = ["HOME=/home/lmcache", "setpriv", "--reuid=lmcache", "--regid=lmcache", "--init-groups"]
        shell = ["bash", "-ec", f"{commands.ENGINE_SETTINGS}exec {engine}"]
        command = self.machine.command(*self._environment, *as_lmcache, *shell)
        log = os.path.join(self._logs, f"{self.name}-engine.log")
        self._engine = Process(f"{self.name}-engine", command, log, None, "/", answers=True)

    def await_engine(self) -> None:
        self._engine.answer(START)

    def ask_engine(self, *command: Any) -> dict[str, Any]:
        """Returns the answer to a command of inside/mp_conversations.py."""
        self._engine.tell(json.dumps(command))
        answer: dict[str, Any] = json.loads(self._engine.answer(120))
        return answer

    def process_id(self) -> str:
        """Returns what identifies the server's current run, or "" if the server has stopped."""
        try:
            return os.readlink(self.machine.path("/run/systemd/units/invocation:lmcache.service"))
        except FileNotFoundError:
            return ""

    def is_running(self) -> bool:
        """Reports whether the server has started, and has not been asked to stop."""
        return self.machine.unit("lmcache", "ActiveState") == "active"

    def get(self, path: str) -> Any:
        """Returns the response of the server's own HTTP API."""
        key = "$(cat /etc/kvctrl-agent/api.key)"
        url = f"http://{self.machine.address}:8080{path}"
        return json.loads(self.machine.run(f'curl -sSf -m 30 -H "Authorization: Bearer {key}" {url}'))

    def files(self) -> dict[str, int]:
        """Returns the size of each chunk's file on the disk, by name."""
        sizes = {}
        for entry in os.scandir(self.machine.path(DISK)):
            try:
                if entry.name.endswith(".data"):
                    sizes[entry.name] = entry.stat().st_size
            except FileNotFoundError:  # evicted meanwhile
                continue
        return sizes


def compile_modules(release: Release) -> None:
    """Caches the bytecode of the server's modules. Its user may not write it, and would compile them at every start."""
    subprocess.run([release.python, "-c", "import lmcache.cli.main, lmcache.v1.multiprocess.http_server, nixl"],
                   env=release.env(), capture_output=True, check=False)  # A failure only costs time.


def _environment_of(release: Release) -> list[str]:
    """Returns the NAME=value settings of the server and its engine, which inherit little of this process's environment."""
    variables = {}
    for name, value in release.env().items():
        if name not in os.environ or name.startswith(("PYTHON", "HF_HUB_OFF")):
            variables[name] = value
    variables.update(UCX_TLS="tcp,sm,self", UCX_NET_DEVICES="eth0")  # Without RDMA, NIXL transfers over TCP.
    return [f"{name}={value}" for name, value in variables.items()]


def _directories_of(release: Release) -> tuple[str, ...]:
    """Returns the directories that LMCache and the engine need, beginning with the virtual environment."""
    print_prefixes = [release.python, "-c", "import sys; print(sys.prefix); print(sys.base_prefix)"]
    output = subprocess.run(print_prefixes, capture_output=True, text=True, check=True).stdout
    # The machines have Debian's own Python in /usr.
    prefixes = [prefix for prefix in output.splitlines() if prefix != "/usr"]
    python_path = release.env()["PYTHONPATH"].split(":")
    return (*prefixes, *python_path, INSIDE)
