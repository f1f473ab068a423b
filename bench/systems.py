"""The controllers to compare. Each is alone on the machine while it is measured."""

import json
import os
import subprocess

from controllers import Endpoint, Kvctrld, LMCacheController
from processes import GaveUp, wait_until
from security import secure


class System:
    """One controller with one or three processes, and the load tool that is pointed at it."""

    def __init__(self, name, binary, controllers, credentials=()):
        self.name, self.binary, self.controllers = name + (", secured" if credentials else ""), binary, controllers
        self.credentials = credentials  # the load tool's flags for TLS and its token
        self.commands = []  # the commands used, for the document
        self._held = []  # running load tools whose workers stay registered

    def __enter__(self):
        for controller in self.controllers:
            controller.launch()
        for controller in self.controllers:
            wait_until(f"{controller.name} is ready", controller.ready, 300, controller.process)  # LMCache imports torch
        return self

    def __exit__(self, *_):
        for controller in self.controllers:
            if controller.process:
                try:
                    controller.process.terminate()
                except GaveUp:
                    controller.kill()
        for load in self._held:
            load.end()

    def start_load(self, kind, **flags):
        """Starts `kvctrld bench kind`; several may run at the same time."""
        every = [controller.endpoint for controller in self.controllers]
        command = [self.binary, "bench", kind]
        for name, value in flags.items():
            command += [f"--{name}"] if value is True else [f"--{name}", str(value)]
        self.commands.append(" ".join(["kvctrld", *command[1:]]))
        command += ["--json", "--addr", ",".join(e.url for e in every), *self.credentials,
                    "--pull", ",".join(e.address("pull") for e in every),
                    "--reply", ",".join(e.address("reply") for e in every),
                    "--pid", ",".join(str(controller.process.popen.pid) for controller in self.controllers)]
        return Load(f"{self.name}: {self.commands[-1]}", command)

    def load(self, kind, **flags):
        return self.start_load(kind, **flags).figures()

    def fill(self, **flags):
        """Loads events and leaves the workers and their chunks registered."""
        load = self.start_load("events", duration="0s", evicts=0, keep=True, hold=True, **flags)
        self._held.append(load)
        return load.first_figures()

    def memory(self):
        """Returns the anonymous memory of all processes in bytes; the kernel can reclaim file mappings at any time."""
        return sum(status_bytes(controller.process.popen.pid, "RssAnon") for controller in self.controllers)

    def sizes(self):
        """Returns the size of memory, log and snapshots of all replicas, in MB."""
        log = snapshots = 0
        for controller in self.controllers:
            for directory, _, names in os.walk(os.path.join(controller.run_dir, controller.name + "-data")):
                size = sum(file_size(os.path.join(directory, name)) for name in names)
                if "snapshots" in directory:
                    snapshots += size
                else:
                    log += size
        return self.memory() / 1e6, log / 1e6, snapshots / 1e6


def file_size(path):
    try:
        return os.stat(path).st_blocks * 512
    except FileNotFoundError:
        return 0  # removed in the meantime


class Load:
    """A running load tool."""

    def __init__(self, what, command):
        print(f"  {what}", flush=True)
        self._what = what
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                                         env={k: v for k, v in os.environ.items() if not k.startswith("KVCTRL")})

    def running(self):
        return self._process.poll() is None

    def first_figures(self):
        """Returns the results that it prints while it is still running."""
        out = self._process.stdout.readline()
        if not out:
            raise GaveUp(f"{self._what}: {self._process.communicate()[1].strip()}")
        print(f"    {out.strip()}", flush=True)
        return json.loads(out)

    def figures(self):
        figures = self.first_figures()
        self._process.communicate()
        return figures

    def end(self):
        self._process.kill()
        self._process.communicate()


def status_bytes(pid, field):
    with open(f"/proc/{pid}/status") as f:
        return next(int(line.split()[1]) * 1024 for line in f if line.startswith(field + ":"))


class Systems:
    """Creates new controllers, on their own ports and in their own directories."""

    def __init__(self, binary, package, ports, run_dir):
        self.package = package  # LMCache's release, or None
        self.binary, self.ports, self._run_dir = binary, ports, run_dir
        self._made = 0

    def lmcache(self):
        return System("LMCache's controller", self.binary,
                      [LMCacheController(self.package, Endpoint.take(self.ports), self.home())])

    def one(self, *more, binary=None, secured=False):
        return self._kvctrld("one replica", 1, more, binary, secured)

    def three(self, *more, binary=None):
        return self._kvctrld("three replicas" + "".join(f" {word}" for word in more), 3, more, binary)

    def _kvctrld(self, name, replicas, more, binary=None, secured=False):
        return System(name, self.binary, *self.cluster(Kvctrld, replicas, ["--monitor-port", "0", *more], binary, secured))

    def cluster(self, kind: type[Kvctrld], replicas: int, flags: list[str], binary: str | None,
                secured: bool) -> tuple[list[Kvctrld], list[str]]:
        """Returns the replicas of a new cluster, and the load tool's credentials."""
        home = self.home()
        endpoints = [Endpoint.take(self.ports) for _ in range(replicas)]
        files, credentials = secure(self.binary, home, endpoints) if secured else ([[]] * replicas, [])
        if replicas > 1:
            flags = [*flags, "--join", ",".join(e.url for e in endpoints), "--bootstrap-expect", str(replicas)]
        return [kind(binary or self.binary, None, e, home, f"kv-{i + 1}", flags + files[i]) for i, e in enumerate(endpoints)], credentials

    def home(self):
        self._made += 1
        home = os.path.join(self._run_dir, str(self._made))
        os.mkdir(home)
        return home
