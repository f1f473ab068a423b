"""A real MP server that writes far more than --l2-limit, while a thread measures the usage at the store itself."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import threading
import time
from typing import Any

from engine import INSIDE
from mp_servers.fixture_adapters import CHUNK_KIB, CHUNKS, SALT, AdaptersFixture, span
from mp_servers.fixture_coordinator import Coordinators, url
from mp_servers.pools import Key, Pool, file_sizes, files
from processes import START, Ports, Process, wait_until
from release import Release

LIMIT = 8 << 20  # --l2-limit, in bytes
PROMPT_BYTES = CHUNKS * 2 * CHUNK_KIB * 1024  # An engine has two workers.
PROMPTS = 5 * LIMIT // PROMPT_BYTES  # the number of prompts in five times the limit
SLACK_SECONDS = 10  # The usage may exceed the limit by this many seconds of writes.
PAUSE = 0.8  # seconds between two prompts
FLOOR = 0.7  # Once the usage has reached the limit, it must not fall below this fraction of the limit.


class Disk:
    """A directory that belongs to one server."""

    def __init__(self, adapter: str, path: str) -> None:
        self.type, self.path = adapter, path

    def start(self) -> None:
        os.mkdir(self.path)

    def adapter(self) -> dict[str, Any]:
        return {"type": self.type, "base_path": self.path}

    def stored(self) -> dict[Key, int]:
        return files(self.path)


class StorageFixture(AdaptersFixture):
    """Three replicas, a relay, and one MP server at a time, all with their default intervals."""

    def __init__(self, binary: str, release: Release, ports: Ports, run_dir: str, pool: Pool) -> None:
        flags = ["--l2-limit", str(LIMIT)]
        self.cluster = Coordinators(binary, ports, run_dir, flags)
        super().__init__(self.cluster, release, ports, [pool])  # type: ignore[arg-type]
        self.pool = pool
        self.server = "mp-0"
        self.usage: list[int] = []  # the bytes in the pool, sampled several times a second
        self.pause = PAUSE
        self.adapter_settings: dict[str, Any] = {}  # added to the adapter of the next server
        self._engine_port, self._http_port = self._ports[self.server]  # Every later server reuses these ports.
        self._done = threading.Event()
        self._meter = threading.Thread(target=self._measure, daemon=True)

    def start_processes(self) -> None:
        run_dir = self.cluster.run_dir
        command = [self._release.python, os.path.join(INSIDE, "mp_forks.py")]
        self._forks = Process("mp", command, os.path.join(run_dir, "mp.log"), self._release.env(), run_dir, answers=True)
        self.pool.start()
        self.cluster.start()
        self._forks.answer(START)

    def store_without_kvctrl(self, prompts: range) -> None:
        """Stores prompts in L2 through a server that has no coordinator, and then kills that server."""
        self._launch(self.server, reports=False)
        wait_until("the server is ready", self._listens, START)
        self.do("engine", self.server, f"tcp://127.0.0.1:{self._engine_port}", CHUNK_KIB)
        self.store(self.server, prompts)
        wait_until("the prompts are in L2", lambda: self._complete_bytes() == len(prompts) * PROMPT_BYTES)
        self.do("end", self.server, "SIGKILL")

    def _listens(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self._http_port)) == 0

    def _complete_bytes(self) -> int:
        return sum(size for key, size in self.pool.stored().items() if key.salt == SALT)

    def _launch(self, server: str, reports: bool = True) -> int:
        self._ports[server] = (self._engine_port, self._http_port)
        arguments = [
            "--instance-id", server, "--host", "127.0.0.1", "--port", str(self._engine_port),
            "--http-host", "127.0.0.1", "--http-port", str(self._http_port),
            "--l1-size-gb", "0.125", "--no-l1-use-lazy", "--eviction-policy", "LRU",
            "--l2-adapter", json.dumps(self.pool.adapter() | self.adapter_settings)]
        if reports:
            arguments += ["--coordinator-url", url(self.cluster.relay.endpoint),
                          "--coordinator-advertise-ip", "127.0.0.1", "--coordinator-event-reporting"]
        pid: int = self.do("start", server, os.path.join(self.cluster.run_dir, server + ".log"), arguments)
        return pid

    def replace_server(self, signal: str, new_id: str) -> None:
        self.do("end", self.server, signal)
        self.server = new_id
        self.start_again(new_id)

    def scan(self) -> dict[str, Any]:
        assert isinstance(self.pool, Disk)
        return self.kvctrld("scan", self.pool.path, "--instance", self.server)

    def kvctrld(self, *command: str) -> dict[str, Any]:
        """Runs a command of the CLI, and returns its result or its error."""
        done = subprocess.run([self.cluster.binary, *command, "--json", "--addr", url(self.cluster.endpoint)],
                              capture_output=True, text=True, timeout=300)
        result: dict[str, Any] = json.loads(done.stdout) if done.returncode == 0 else {"error": done.stderr}
        return result

    def prompt(self, number: int) -> dict[str, Any]:
        return {"model_name": "m", "world_size": 2, "token_ids": list(range(*span(number))), "cache_salt": SALT}

    def keys_in_l2(self, number: int) -> int:
        """Returns how many keys of a prompt the index has in L2."""
        results = self.ask("POST", "/directory/lookup", self.prompt(number)).get("results", [])
        return sum(any(place["tier"] == "l2" for place in result["placements"]) for result in results)

    def write(self, prompts: range) -> None:
        """Stores prompts at a steady rate. A busy machine slows the writer down, and it does not catch up."""
        if not self._meter.is_alive():
            self._meter.start()
        for number in prompts:
            started = time.monotonic()
            self.store(self.server, range(number, number + 1))
            time.sleep(max(0, started + self.pause - time.monotonic()))

    def _measure(self) -> None:
        while not self._done.wait(0.2):
            # Temporary files occupy a disk too.
            sizes = file_sizes(self.pool.path) if isinstance(self.pool, Disk) else self.pool.stored()
            self.usage.append(sum(sizes.values()))

    def close(self) -> None:
        self._done.set()
