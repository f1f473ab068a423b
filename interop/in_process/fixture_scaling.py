"""One replica, and engines with the plugin that an autoscaler starts and stops while kvctrld status --strict runs."""

import json
import os
import subprocess
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from controllers import Endpoint, Kvctrld
from engine import CHUNK_GB, INSIDE
from processes import START, Ports, Process, wait_until
from release import Release

WORKER_TIMEOUT_SECONDS = 15  # A step waits for it.


class ScalingFixture:
    def __init__(self, binary: str, release: Release, ports: Ports, run_dir: str) -> None:
        self._binary, self._release, self._ports, self._run_dir = binary, release, ports, run_dir
        self._endpoint = Endpoint.take(ports)
        flags = ["--health-check-interval", "1", "--lmcache-worker-timeout", str(WORKER_TIMEOUT_SECONDS)]
        self._replica = Kvctrld(binary, release.hash_profile(), self._endpoint, run_dir, more=flags)
        self.remarks: list[str] = []

    def start(self) -> None:
        command = [self._release.python, os.path.join(INSIDE, "engine_forks.py")]
        self._forks = Process("the fork server", command, os.path.join(self._run_dir, "forks.log"), self._release.env(), self._run_dir, answers=True)
        self._replica.start()
        self._forks.answer(START)

    def close(self) -> None:
        """Does nothing, because the engines end with the fork server's process group."""

    def start_engines(self, names: Iterable[str]) -> None:
        """Returns when the index has chunks of each engine."""
        names = list(names)
        for name in names:
            self._ask("start", name, os.path.join(self._run_dir, f"{name}.log"), self._write_config(name))
        wait_until("the new engines have stored chunks", lambda: all(self._chunks().get(name) for name in names), START, self._forks, 0.25)

    def wait_heartbeat(self, name: str) -> None:
        log = Path(self._run_dir, f"{name}.log")
        wait_until(f"{name} has sent a heartbeat", lambda: "Received heartbeat response" in log.read_text(errors="replace"), START, self._forks)

    def end_engines(self, names: Iterable[str], signal: str = "SIGTERM") -> None:
        self._ask("end", list(names), signal)

    def engines(self) -> list[str]:
        return sorted(self._chunks())

    def problems(self) -> list[str]:
        """Returns the codes with which status --strict fails, or its error."""
        status = subprocess.run([self._binary, "status", "--strict", "--json", "--addr", self._endpoint.url],
                                env=self._replica.env(), capture_output=True, text=True, timeout=120)
        if status.returncode == 0:
            return []
        problems = json.loads(status.stdout or "{}").get("problems", [])
        codes = [problem["code"] for problem in problems if problem["urgent"]]
        return codes or [status.stderr]

    def problems_during(self, action: Callable[[], None]) -> list[str]:
        """Runs status --strict again and again until the action has ended, and once more afterwards."""
        found: set[str] = set()
        checks = 0
        with ThreadPoolExecutor() as pool:
            result = pool.submit(action)

            def check() -> bool:
                nonlocal checks
                is_last = result.done()
                found.update(self.problems())
                checks += 1
                return is_last

            wait_until("the engines have started or stopped", check, 2 * START, interval=0.25)
            result.result()
        self.remarks.append(f"{checks} checks")
        return sorted(found)

    def _ask(self, *order: Any) -> None:
        self._forks.tell(json.dumps(order))
        self._forks.answer(START)

    def _chunks(self) -> dict[str, int]:
        """Returns the number of chunks that the index lists for each engine."""
        _, fleet = self._endpoint.request("GET", "/instances")
        chunks = {}
        for instance in fleet["instances"]:
            locations = [location for worker in instance["workers"] for location in worker["locations"] or []]
            chunks[instance["instance_id"]] = sum(location["key_count"] for location in locations)
        return chunks

    def _write_config(self, name: str) -> str:
        """The cache is so small that each store soon evicts a chunk too."""
        path = os.path.join(self._run_dir, f"{name}.yaml")
        with open(path, "w") as file:
            json.dump({  # JSON is YAML.
                "max_local_cpu_size": 8 * CHUNK_GB,
                "enable_controller": True,
                "lmcache_instance_id": name,
                "controller_pull_url": self._endpoint.address("pull"),
                "controller_reply_url": self._endpoint.address("reply"),
                "lmcache_worker_ports": [self._ports.take()],
                "lmcache_worker_heartbeat_delay_time": 1,
                "lmcache_worker_heartbeat_time": 1,
                **self._release.settings,
            }, file)
        return path
