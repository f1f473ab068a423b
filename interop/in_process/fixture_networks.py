"""A replica and engines on separate machines, each of which is a network namespace without a route to anything else.

All machines are on the private network 10.77.0.0/24. An engine's machine also has a second address on its default route,
which is the one that LMCache registers, as in a container or on a node with a second network card.
"""

import json
import os
import shutil
import subprocess
import sys
from typing import Any

import namespace
from controllers import Endpoint, Kvctrld
from engine import CHUNK, Engine
from processes import START, CannotHave, Ports, Process, wait_until

REPLICA = "10.77.0.1"
WORKER_PORT, P2P_PORT = 8500, 8200  # the same on every machine, as in a fleet with one lmcache.yaml
COMMAND_SECONDS = 60  # A command that takes longer counts as hung.

# Prints the status and the body of a response. The test's own process has no route to the machines.
REQUEST = """
import http.client, sys
connection = http.client.HTTPConnection(sys.argv[1], timeout=float(sys.argv[4]))
body = sys.stdin.read()
connection.request(sys.argv[2], sys.argv[3], body, {"Content-Type": "application/json"} if body else {})
response = connection.getresponse()
print(response.status, response.read().decode())
"""


def prepare() -> str:
    """Returns the path of ip, after checking that this user can create namespaces."""
    namespace.command()
    ip = shutil.which("ip") or shutil.which("/usr/sbin/ip")
    if not ip or not shutil.which("nsenter"):
        raise CannotHave("ip (iproute2) or nsenter (util-linux) is not installed")
    return ip


class Machine:
    """A network namespace, which lasts until the processes of the run are ended."""

    def __init__(self, name: str, create: list[str], run_dir: str) -> None:
        command = [*create, "sh", "-c", "echo ready; exec sleep infinity"]
        holder = Process(name, command, os.path.join(run_dir, name + ".log"), None, run_dir, answers=True)
        holder.answer(START)
        self.pid = str(holder.popen.pid)
        self._ip = prepare()
        self.enter = ["nsenter", "--target", self.pid, "--net"]  # the prefix that runs a command on this machine
        if os.getuid() != 0:
            self.enter += ["--user", "--preserve-credentials"]
        self.ip("link set lo up")

    def ip(self, *commands: str) -> None:
        subprocess.run([*self.enter, self._ip, "-batch", "-"], input="\n".join(commands), text=True, check=True, timeout=START)

    def request(self, address: str, method: str, path: str, body: Any = None, timeout: float = COMMAND_SECONDS) -> tuple[int, Any]:
        done = subprocess.run([*self.enter, sys.executable, "-c", REQUEST, address, method, path, str(timeout)],
                              input="" if body is None else json.dumps(body), capture_output=True, text=True, timeout=START)
        if done.returncode:
            raise ConnectionError(f"{method} {address}{path}: {done.stderr.strip().splitlines()[-1]}")
        status, text = done.stdout.split(" ", 1)
        return int(status), json.loads(text)


class Replica(Kvctrld):
    machine: Machine

    def command(self) -> list[str]:
        return [*self.machine.enter, *super().command()]

    def request(self, method: str, path: str, body: Any = None) -> tuple[int, Any]:
        return self.machine.request(f"{REPLICA}:{self.endpoint.rest}", method, path, body)

    def ready(self) -> bool:
        try:
            return self.request("GET", "/readyz")[0] == 200
        except ConnectionError:
            return False


class RemoteEngine(Engine):
    """An engine on its own machine. It has the plugin only if it needs it to choose its address."""

    def place(self, machine: Machine, private_ip: str) -> None:
        self.machine = machine
        self.private_ip = private_ip
        self.prefix = machine.enter
        self.worker_port = WORKER_PORT
        self.p2p_port = P2P_PORT
        self._lookup_port = P2P_PORT + 1
        self._api_port = 7000
        self.script = "plugin_engine.py"
        self.settings = {"p2p_host": private_ip}
        self.env.update(INTEROP_PLUGIN="off", UCX_NET_DEVICES="eth0")

    def use_private_address(self) -> None:
        self.env.update(INTEROP_PLUGIN="on", KVCTRL_ENGINE_HOST=self.private_ip)

    def restart(self) -> None:
        if self.process:
            self.kill()
        self.start(same_ports=True)

    def _post(self, path: str, timeout: float = 60) -> Any:
        status, body = self.machine.request(f"127.0.0.1:{self._api_port}", "POST", path, timeout=timeout)
        if status != 200:
            raise RuntimeError(f"{self.instance} responded to {path} with {status}: {body}")
        return body


class NetworksFixture:
    def __init__(self, binary: str, release: Any, ports: Ports, run_dir: str) -> None:
        self.replica = Replica(binary, release.hash_profile(), Endpoint.take(ports, REPLICA), run_dir)
        self.engines: dict[str, RemoteEngine] = {}
        self.remarks: list[str] = []
        self._release, self._ports, self._run_dir = release, ports, run_dir

    def start(self) -> None:
        self.replica.machine = Machine("replica-machine", namespace.command(), self._run_dir)
        self.replica.machine.ip("link add switch type bridge", f"addr add {REPLICA}/24 dev switch", "link set switch up")
        self.replica.start()

    def close(self) -> None:
        """The namespaces end with their processes."""

    def add(self, name: str, default_ip: str) -> RemoteEngine:
        """Adds a machine whose default route has the source address default_ip, with an engine that is not started yet."""
        hub = self.replica.machine
        private_ip = f"10.77.0.{len(self.engines) + 2}"  # The replica has the first address.
        machine = Machine(name + "-machine", [*hub.enter, "unshare", "--net"], self._run_dir)
        hub.ip(f"link add to-{name} type veth peer name eth0 netns {machine.pid}", f"link set to-{name} master switch up")
        machine.ip(f"addr add {private_ip}/24 dev eth0", f"addr add {default_ip}/32 dev eth0", "link set eth0 up",
                   f"route add default via {REPLICA} src {default_ip}")
        engine = RemoteEngine(name, self._release, self.replica.endpoint, self._ports, self._run_dir)
        self.engines[name] = engine
        engine.place(machine, private_ip)
        return engine

    def route(self, ip: str, engine: RemoteEngine) -> None:
        """Makes the replica's connections to an address lead to an engine's machine."""
        self.replica.machine.ip(f"route replace {ip} via {engine.private_ip}")

    def restart(self, *engines: RemoteEngine) -> None:
        for engine in engines:
            engine.restart()
        for engine in engines:
            engine.wait_registered()
            engine.wait_settled()

    def store(self, name: str, start: int, end: int) -> None:
        self.engines[name].store(start, end)
        wait_until(f"{name}'s prompt is indexed", lambda: name in self.post("/lookup", tokens=list(range(start, end)))["layout_info"])

    def post(self, path: str, **body: Any) -> Any:
        """Returns the body of a successful response, or else its status and code."""
        status, response = self.replica.request("POST", path, body)
        if status == 200:
            return response
        return f"{status} {response['code']}"

    def command(self, path: str, **body: Any) -> int | str:
        """Returns the number of chunks that a command reports, or its error."""
        response = self.post(path, **body)
        return response if isinstance(response, str) else int(response["num_tokens"]) // CHUNK

    def reports(self) -> dict[str, str]:
        """Returns the severity and the code of what the status reports about each engine, apart from a missing plugin."""
        _, status = self.replica.request("GET", "/admin/status?problems=detailed")
        reports: dict[str, list[str]] = {}
        for problem in status["problems"]:
            if problem["code"] == "plugin_missing":
                continue
            for subject in problem.get("subjects", []):
                severity = "problem" if problem["urgent"] else "notice"
                reports.setdefault(subject["name"], []).append(f"{severity} {problem['code']}")
        return {name: ", ".join(texts) for name, texts in reports.items()}

    def await_reports(self, *names: str) -> dict[str, str]:
        wait_until(f"the status names {names}", lambda: set(names) <= set(self.reports()), 120, self.replica.process, 1)
        return self.reports()
