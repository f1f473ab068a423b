"""Three replicas and HAProxy with the files of kvctrld init, so with TLS and authentication."""

import json
import os
import random
import subprocess
from dataclasses import replace

from cluster_files import ClusterFiles, inherited_environment
from controllers import Endpoint, Kvctrld
from front import Front
from processes import wait_until

REPLICAS = 3


class Replica(Kvctrld):
    """A replica that takes its settings from init's replica.env."""

    def __init__(self, binary: str, files: ClusterFiles, endpoint: Endpoint, run_dir: str, name: str) -> None:
        super().__init__(binary, None, endpoint, run_dir, name)
        self._files = files

    def command(self) -> list[str]:
        return [self._binary, "serve", "--host", self.endpoint.host, "--port", str(self.endpoint.rest),
                "--peer-addr", f"{self.endpoint.host}:{self.endpoint.peer}",
                "--data-dir", os.path.join(self.run_dir, self.name + "-data")]

    def env(self) -> dict[str, str]:
        return self._files.environment(self.name, "kvctrl/replica.env")


class Cluster:
    """The cluster. Workers and clients only know the front's endpoint. Single replicas can be killed and started again.
    """

    name = "cluster"

    def __init__(self, binary, haproxy, hash_profile, ports, run_dir, in_process=True, init_flags=()):
        self.binary, self.run_dir = binary, run_dir
        # The front expects all replicas on its own ports, so each has a different address of the loopback network.
        self.network = f"127.{random.randint(1, 200)}.{random.randint(0, 249)}"
        shared, self.coordinator_port = Endpoint.take(ports, f"{self.network}.10"), ports.take()
        hosts = {f"kv-{i}": f"{self.network}.{i}" for i in range(1, REPLICAS + 1)}  # named as in haproxy.cfg
        flags = [f"--replica={name}={host}" for name, host in hosts.items()] + ["--set", f"advertise-host={shared.host}"]
        if in_process:
            flags += ["--set", f"in-process=true,monitor-ports={json.dumps(shared.worker)},hash={hash_profile or ''}"]
        self.files = ClusterFiles(binary, run_dir, [*flags, *init_flags], {9300: self.coordinator_port, 9400: shared.peer})
        self.endpoint = replace(shared, tls=self.files.tls, token=self.files.read("operator/token"))
        self.replicas = [Replica(binary, self.files, replace(self.endpoint, host=host), run_dir, name)
                         for name, host in hosts.items()]
        self.front = Front(haproxy, self.files, self.endpoint, self.replicas, ports, run_dir)

    @property
    def process(self):
        """Returns the endpoint for all requests."""
        return self.front.process

    def start(self):
        """Starts what is not running, and waits until all replicas are ready."""
        for replica in self.replicas:
            if not replica.process or not replica.process.running():
                replica.launch()
        if not self.front.process:
            self.front.start()
            self.wait_whole()
        for replica in self.replicas:
            replica.wait_ready()

    def cli(self, *arguments: str, timeout: float = 120) -> subprocess.CompletedProcess[str]:
        """Runs a kvctrld command as the operator, through HAProxy. Like operator/env, it names the port for MP servers."""
        url = replace(self.endpoint, rest=self.coordinator_port).url
        return subprocess.run(["bash", "-c", f'. "$0" && KVCTRL_ADDR={url} "$@"', self.files.path("operator/env"), self.binary, *arguments],
                              env=inherited_environment(), capture_output=True, text=True, timeout=timeout)

    def running(self):
        return [replica for replica in self.replicas if replica.process.running()]

    def named(self, name):
        return next(replica for replica in self.replicas if replica.name == name)

    def statuses(self):
        return {replica.name: replica.endpoint.request("GET", "/admin/status")[1] for replica in self.running()}

    def leader(self):
        """Waits until all running replicas name the same leader, and returns it."""
        def agreed():
            statuses = self.statuses()
            named = {status["leader"]["node_id"] for status in statuses.values()}
            leads = {name for name, status in statuses.items() if status["role"] == "leader"}
            return len(named) == 1 and named == leads and named.pop()
        return self.named(wait_until("all replicas name the same leader", agreed, 60, self.process))

    def transfer(self, to):
        """Transfers leadership, through the front."""
        def transferred():
            status, body = self.endpoint.request("POST", "/admin/transfer", {"node_id": to.name})
            # The target has one election timeout to take over, and one fsync on a busy disk can take longer.
            if status != 200 and "did not take over in time" not in str(body):
                raise RuntimeError(f"transfer to {to.name}: {status} {body}")
            return status == 200
        if self.leader() is not to:
            wait_until(f"{to.name} takes over", transferred, 10, self.process)
        return self.leader()

    def wait_whole(self, seconds=60):
        """Waits until every replica is running and ready, has applied what the others have, and is used by the front.
        """
        for replica in self.replicas:
            replica.wait_ready()
        self.leader()
        wait_until("the front has all replicas", lambda: self.front.states() == {
            replica.name: "UP" for replica in self.replicas}, seconds, self.process)
        return self.digests(seconds)

    def digests(self, seconds=60):
        """Returns the set of digests of all running replicas at the same index: one digest if their states are equal.
        """
        def at_one_index():
            answers = [replica.endpoint.request("GET", "/admin/digest")[1] for replica in self.running()]
            return len({answer["index"] for answer in answers}) == 1 and {answer["digest"] for answer in answers}
        return wait_until("all replicas have applied the same index", at_one_index, seconds, self.process)

    def metric(self, name):
        """Returns the largest value of all running replicas."""
        values = []
        for replica in self.running():
            _, text = replica.endpoint.request("GET", "/metrics")
            values += [float(line.split()[-1]) for line in text.splitlines() if line.split(" ")[0] == name]
        if not values:
            raise RuntimeError(f"no replica has the metric {name}")
        return int(max(values))
