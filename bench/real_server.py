"""A real MP server with a scripted engine, and a stand-in for its coordinator, for observing LMCache by itself."""

import json
import os
import threading
import time
import urllib.request
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from engine import INSIDE
from processes import START, Ports, Process, wait_until
from release import Release

HOST = "127.0.0.1"
QUIET_SECONDS = 5  # A server reports every second.
IDLE_CPU_SECONDS = 0.2  # in 1.5 s. Even an idle server polls.


class Recorder(ThreadingHTTPServer):
    """A coordinator that only records what one server sends, and lists the peers that it is given."""

    def __init__(self) -> None:
        super().__init__((HOST, 0), Handler)
        self.registration: dict[str, Any] = {}
        self.reports: list[bytes] = []
        self.peers: list[dict[str, Any]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def take_reports(self) -> list[bytes]:
        """Waits until the server has stopped reporting, and returns its reports since the last call."""
        seen = -1
        while seen != len(self.reports):
            seen = len(self.reports)
            time.sleep(QUIET_SECONDS)
        reports, self.reports = self.reports, []
        return reports


class Handler(BaseHTTPRequestHandler):
    server: Recorder

    def respond(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        response: dict[str, Any] = {}
        match self.command, self.path:
            case "POST", "/events":
                self.server.reports.append(body)
            case "POST", "/instances":
                self.server.registration = json.loads(body)
                response = {"instance_id": self.server.registration["instance_id"], "re_registered": False}
            case "GET", "/instances":
                response = {"instances": [self.server.registration, *self.server.peers] if self.server.registration else []}
            case "PUT", "/config/chunk-size":
                response = json.loads(body)
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())

    do_GET = do_POST = do_PUT = do_DELETE = respond

    def log_message(self, format: str, *args: Any) -> None:
        pass


class RealServer:
    """Starts `lmcache server` in the directory home. processes.end_all stops it and its engines."""

    def __init__(self, release: Release, home: str, *flags: str, disk: bool = True, chunk_size: int = 256) -> None:
        self.coordinator = Recorder()
        self._release, self._home, self._chunk_size = release, home, chunk_size
        self._port, self._http_port = Ports().take(), Ports().take()
        if disk:
            flags += ("--l2-adapter", json.dumps({"type": "fs", "base_path": os.path.join(home, "disk")}))
        command = [
            os.path.join(os.path.dirname(release.python), "lmcache"), "server",
            "--instance-id", "mp-0",
            "--host", HOST, "--port", str(self._port),
            "--http-host", HOST, "--http-port", str(self._http_port),
            "--l1-size-gb", "0.125", "--no-l1-use-lazy", "--eviction-policy", "LRU",
            "--chunk-size", str(chunk_size),
            "--coordinator-url", f"http://{HOST}:{self.coordinator.server_port}",
            "--coordinator-advertise-ip", HOST,
            *flags,
        ]
        env = release.env() | {"UCX_TLS": "tcp,sm,self", "UCX_NET_DEVICES": "lo"}
        self._process = Process("server", command, os.path.join(home, "server.log"), env, home)

    def registration(self) -> dict[str, Any]:
        return wait_until("the server has registered", lambda: self.coordinator.registration, START, self._process)

    def attach(self, ranks: int, max_tokens: int) -> None:
        """Starts the engine that later commands go to."""
        command = [self._release.python, os.path.join(INSIDE, "mp_sized_engine.py"), f"tcp://{HOST}:{self._port}",
                   str(ranks), str(max_tokens), str(self._chunk_size)]
        log = os.path.join(self._home, "engine.log")
        self._engine = Process("engine", command, log, self._release.env(), self._home, answers=True)
        self.registration()
        self.do("attach")

    def do(self, *command: Any) -> Any:
        """Runs a command of interop/inside/mp_sized_engine.py."""
        self._engine.tell(json.dumps(command))
        return json.loads(self._engine.answer(START))

    def connect_peers(self, peers: list[dict[str, Any]]) -> None:
        def connected() -> bool:
            with urllib.request.urlopen(f"http://{HOST}:{self._http_port}/status", timeout=START) as response:
                return len(json.load(response)["p2p_peers"]) == len(peers)

        self.coordinator.peers = peers
        wait_until(f"the server has {len(peers)} peers", connected, START, self._process, interval=0.5)

    def cpu_seconds(self) -> float:
        with open(f"/proc/{self._process.popen.pid}/stat") as f:
            fields_after_name = f.read().rpartition(")")[2].split()
        user, system = fields_after_name[11:13]  # utime and stime, in clock ticks
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def await_idle(self) -> None:
        """Waits until the server has worked off its events, which can take much longer than the requests that caused them."""
        def is_idle() -> bool:
            before = self.cpu_seconds()
            time.sleep(1.5)
            return self.cpu_seconds() - before < IDLE_CPU_SECONDS

        wait_until("the server is idle", is_idle, START, self._process)
