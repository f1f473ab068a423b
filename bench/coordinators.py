"""LMCache's MP coordinator and kvctrld's, to compare. Each is alone on the machine while it is measured."""

import os

from controllers import Controller, Endpoint
from mp_servers.fixture_coordinator import Coordinator
from systems import Load, System

LONG_TIMEOUT = ["--instance-timeout", "3600"]  # the load tool's servers send no heartbeats


class LMCacheCoordinator(Controller):
    name = "lmcache_coordinator"

    def __init__(self, release, endpoint, run_dir, checkpoint_interval=5):
        super().__init__(endpoint, run_dir)
        self._release, self._checkpoint_interval = release, checkpoint_interval
        self.checkpoint = os.path.join(run_dir, "checkpoint")

    def command(self):
        lmcache = os.path.join(os.path.dirname(self._release.python), "lmcache")
        return [lmcache, "coordinator", "--host", self.endpoint.host, "--port", str(self.endpoint.rest), *LONG_TIMEOUT,
                "--checkpoint-path", self.checkpoint, "--checkpoint-interval", str(self._checkpoint_interval)]

    def env(self):
        return self._release.env() | {"PYTHONDONTWRITEBYTECODE": "1"}  # the installation may be shared

    def ready(self):
        return self.endpoint.status_of("/directory/stats") == 200


class CoordinatorSystem(System):
    """A coordinator with one or three replicas."""

    def start_load(self, kind, **flags):
        """Starts kvctrld bench. A flag whose value is True is passed without a value."""
        command = [self.binary, "bench", *kind.split()]
        for name, value in flags.items():
            command.append("--" + name.replace("_", "-"))
            if value is not True:
                command.append(str(value))
        self.commands.append(" ".join(["kvctrld", *command[1:]]))
        urls = ",".join(controller.endpoint.url for controller in self.controllers)
        pids = ",".join(str(controller.process.popen.pid) for controller in self.controllers)
        command += ["--json", "--addr", urls, *self.credentials, "--pid", pids]
        return Load(f"{self.name}: {self.commands[-1]}", command)


class Coordinators:
    """Creates new coordinators, with the ports and directories of Systems."""

    def __init__(self, systems):
        self._systems = systems

    def lmcache(self, checkpoint_interval=5):
        systems = self._systems
        endpoint = Endpoint.take(systems.ports)
        coordinator = LMCacheCoordinator(systems.package, endpoint, systems.home(), checkpoint_interval)
        return CoordinatorSystem("LMCache's coordinator", systems.binary, [coordinator])

    def replicas(self, n, binary=None, more=(), secured=False):
        """Returns a cluster of n replicas, with the additional flags in more."""
        name = "one replica" if n == 1 else f"{n} replicas"
        cluster = self._systems.cluster(Coordinator, n, [*LONG_TIMEOUT, *more], binary, secured)
        return CoordinatorSystem(name, self._systems.binary, *cluster)
