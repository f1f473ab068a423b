"""Real MP servers (`lmcache server`), each with a simulated engine."""

from __future__ import annotations

import json
import os
import urllib.request
from typing import Any
from urllib.parse import quote

from engine import INSIDE
from mp_servers.bucket import Bucket
from processes import START, Ports, Process
from release import Release

L1_GB = 0.125  # P2P requires a whole number of pages.
CHUNK_KIB = 64  # on each of the engine's two workers
NAME = "coordinator.internal"  # the host name under which the servers reach the coordinator


class MPServer:
    """An MP server, which registers by itself, and its engine, which connects when it gets the command "attach"."""

    def __init__(self, name: str, release: Release, addresses: list[str], port: int, ports: Ports, run_dir: str,
                 bucket: Bucket | None, credentials: str = "") -> None:
        """The coordinator's host name resolves to addresses, which the server tries in that order.

        Without a bucket, the server's L2 is a directory. credentials is the directory that kvctrld init writes for a GPU
        node. If it is given, the server uses TLS and the API key.
        """
        self.name = name
        self.trace = os.path.join(run_dir, name + ".lct")
        self._release = release
        self._run_dir = run_dir
        self._bucket = bucket
        self._credentials = credentials
        self._engines = ports.take()  # the port for engines
        self._http = ports.take()
        self._p2p = ports.take()
        self._names = json.dumps({NAME: addresses})
        scheme = "https" if credentials else "http"
        self._url = f"{scheme}://{NAME}:{port}"
        self._server: Process | None = None
        self._engine: Process | None = None

    def start(self) -> None:
        self._start_server()
        self._start_engine()

    def _start_server(self) -> None:
        if self._bucket:
            l2 = self._bucket.adapter()
        else:
            l2 = {"type": "fs", "base_path": os.path.join(self._run_dir, self.name + "-disk")}
            os.mkdir(l2["base_path"])
        command = [
            self._release.python, os.path.join(INSIDE, "mp_server.py"), "server", "--instance-id", self.name,
            "--host", "127.0.0.1", "--port", str(self._engines), "--http-host", "127.0.0.1", "--http-port", str(self._http),
            "--l1-size-gb", str(L1_GB), "--no-l1-use-lazy", "--eviction-policy", "LRU",
            "--l2-adapter", json.dumps(l2),
            "--coordinator-url", self._url, "--coordinator-advertise-ip", "127.0.0.1", "--coordinator-event-reporting",
            "--trace-level", "events", "--trace-output", self.trace,
        ]
        if self._release.p2p:
            command += ["--p2p-advertise-url", f"127.0.0.1:{self._p2p}"]
        env = self._release.env()
        env.update(INTEROP_NAMES=self._names, UCX_TLS="tcp,sm,self", UCX_NET_DEVICES="lo")
        if self._credentials:
            env.update(SSL_CERT_FILE=f"{self._credentials}/ca.crt", LMCACHE_API_KEY_FILE=f"{self._credentials}/api.key")
        self._server = Process(self.name, command, os.path.join(self._run_dir, self.name + ".log"), env, self._run_dir)

    def _start_engine(self) -> None:
        name = self.name + "-engine"
        server_url = f"tcp://127.0.0.1:{self._engines}"
        command = [self._release.python, os.path.join(INSIDE, "mp_engine.py"), server_url, str(CHUNK_KIB)]
        log = os.path.join(self._run_dir, name + ".log")
        self._engine = Process(name, command, log, self._release.env(), self._run_dir, answers=True)

    def wait_engine(self) -> None:
        """Waits until the engine accepts commands."""
        assert self._engine
        if self._engine.answer(START) != "ready\n":
            raise RuntimeError(f"{self._engine.name} says something else than that it is ready")

    def tell(self, *command: Any) -> None:
        """Gives the engine a command of inside/mp_engine.py, without awaiting its answer."""
        assert self._engine
        self._engine.tell(json.dumps(command))

    def answer(self) -> Any:
        assert self._engine
        return json.loads(self._engine.answer(120))

    def do(self, *command: Any) -> Any:
        self.tell(*command)
        return self.answer()

    def lmcache(self, *words: str) -> str:
        """Runs an lmcache command, and returns what it prints."""
        done = self.do("lmcache", *words)
        return str(done["printed"] if done["exit code"] == 0 else done)

    def _get(self, path: str) -> Any:
        with urllib.request.urlopen(f"http://127.0.0.1:{self._http}{path}", timeout=30) as response:
            return json.load(response)

    def held(self) -> dict[str, list[Any]]:
        """Returns the keys that the server holds, by tier."""
        held: dict[str, list[Any]] = self._get("/interop/held")
        path: str | None = "/cache/objects?page_size=5000" if self._bucket else None  # LMCache lists buckets only
        while path:
            page = self._get(path)
            held["l2"] += [entry["key"] for entry in page["entries"]]
            token = page["next_page_token"]
            path = f"/cache/objects?page_size=5000&page_token={quote(token)}" if token else None
        return held

    def peers(self) -> list[str]:
        """Returns the servers from which this one can read."""
        peers: list[str] = self._get("/status")["p2p_peers"]
        return peers

    def kill(self) -> None:
        assert self._server
        self._server.kill()

    def terminate(self) -> None:
        assert self._server
        self._server.terminate()
