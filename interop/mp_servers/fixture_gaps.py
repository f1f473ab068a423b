"""Test fixture for event gaps: three coordinators, and two real MP servers that report to one replica each, without a relay."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from threading import Event
from typing import Any

from controllers import Endpoint
from engine import INSIDE
from mp_servers.fixture_coordinator import Coordinators, text, url
from mp_servers.fixture_jobs import CHUNK_KIB, PROMPT_BYTES, PROMPT_TOKENS, TIMEOUT_SECONDS, prompt_tokens
from processes import START, Ports, Process, wait_until
from release import Release

CAPACITY = 24  # the number of prompts that fit into L1. One turnover stores that many
ROUND_SECONDS = 0.25  # LMCache evicts a fifth of L1 once a second, and drops stores that come faster
OUTAGE_SECONDS = 1.5  # longer than LMCache's flush interval, so that a report is lost
SYSTEM_PROMPT = 0  # is read all the time, and therefore never evicted
GPU_ONLY_PROMPT = 1  # is requested all the time and never stored, so access events name keys that L1 lacks


class GapsFixture:
    """Runs the processes and sends the requests of steps_gaps.py."""

    def __init__(self, cluster: Coordinators, release: Release, ports: Ports, kills: int) -> None:
        self.cluster = cluster
        self.kills = kills
        self.remarks: list[str] = []
        self.servers = {f"mp-{i}": Endpoint.take(ports) for i in range(2)}  # name -> HTTP port
        self._engine_ports = {name: ports.take() for name in self.servers}
        self._release = release
        self._forks: Process | None = None
        self._last_prompt = GPU_ONLY_PROMPT

    def start(self) -> None:
        """Starts all processes, and stores the system prompt on each server."""
        run_dir = self.cluster.run_dir
        command = [self._release.python, os.path.join(INSIDE, "mp_forks.py")]
        self._forks = Process("mp", command, os.path.join(run_dir, "mp.log"), self._release.env(), run_dir, answers=True)
        self._start_replicas()
        self._forks.answer(START)
        for name, replica in zip(self.servers, self.cluster.replicas):
            self._command("start", name, os.path.join(run_dir, name + ".log"), self._arguments(name, url(replica.endpoint)))
        for name in self.servers:
            self._attach_engine(name)
            self._engine("store", name, SYSTEM_PROMPT)

    def close(self) -> None:
        """Does nothing: the caller ends all processes of the run."""

    # Load

    def serve(self, prompts: int, stop: Event | None = None) -> None:
        """Sends requests until each server has stored this many new prompts, or until stop is set."""
        remaining = dict.fromkeys(self.servers, prompts)
        rounds = 0
        while any(remaining.values()) and not (stop and stop.is_set()):
            started = time.monotonic()
            rounds += 1
            unfinished = [name for name, count in remaining.items() if count]
            for name in unfinished:
                self._last_prompt += 1
                self._engine("retrieve", name, self._last_prompt)
                stored_tokens = self._engine("store", name, self._last_prompt)
                if stored_tokens == PROMPT_TOKENS:  # A server with a full L1 drops the store.
                    remaining[name] -= 1
                if rounds % 3 == 0:
                    self._engine("retrieve", name, SYSTEM_PROMPT)
                    self._engine("retrieve", name, GPU_ONLY_PROMPT)
            time.sleep(max(0, started + ROUND_SECONDS - time.monotonic()))

    @contextmanager
    def under_load(self) -> Iterator[None]:
        stop = Event()
        with ThreadPoolExecutor(1) as pool:
            load = pool.submit(self.serve, 2**30, stop)
            try:
                yield
            finally:
                stop.set()
            load.result()

    # Faults

    def kill_replicas(self) -> None:
        """Kills and restarts, in turn, the replica of each server and the leader."""
        for kill in range(self.kills):
            turn = kill % (len(self.servers) + 1)
            victim = self.cluster.replicas[turn] if turn < len(self.servers) else self.cluster.leader()
            victim.kill()
            time.sleep(OUTAGE_SECONDS)
            self._start_replicas()

    # Observations

    def status(self) -> dict[str, Any]:
        """Returns the leader's GET /status."""
        status: dict[str, Any] = self.cluster.leader().endpoint.request("GET", "/status")[1]
        return status

    def gaps(self) -> dict[str, str]:
        """Returns the repair method of each server whose index is marked as incomplete."""
        return {gap["instance_id"]: gap["repaired_by"] for gap in self.status()["healing"]["incomplete"]}

    def differences(self) -> dict[str, dict[str, int]]:
        """Compares each replica's index with each server's L1."""
        found = {}
        for name, http in self.servers.items():
            held = {text(key) for key in http.request("GET", "/interop/held")[1]["l1"]}
            for replica in self.cluster.replicas:
                page = replica.endpoint.request("GET", f"/directory/keys?limit=10000&tier=l1&instance_id={name}")[1]
                listed = {text(row["key"]) for row in page["keys"]}
                if listed != held:
                    found[f"{name} at {replica.name}"] = {"not listed": len(held - listed), "not held": len(listed - held)}
        return found

    def strict_status(self) -> str:
        """Returns "ok" if `kvctrld status --strict` exits with 0, and otherwise its output."""
        command = [self.cluster.binary, "status", "--strict", "--addr", url(self.cluster.endpoint)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)
        return "ok" if result.returncode == 0 else result.stdout + result.stderr

    # Processes

    def _start_replicas(self) -> None:
        for replica in self.cluster.replicas:
            if not replica.process or not replica.process.running():
                replica.launch()
        for replica in self.cluster.replicas:
            replica.wait_ready()

    def _arguments(self, name: str, coordinator_url: str) -> list[str]:
        """Returns the arguments of `lmcache server`. The eviction settings and all intervals are LMCache's defaults."""
        return [
            "--instance-id", name, "--host", "127.0.0.1", "--port", str(self._engine_ports[name]),
            "--http-host", "127.0.0.1", "--http-port", str(self.servers[name].rest),
            "--l1-size-gb", str(CAPACITY * PROMPT_BYTES / 2**30), "--no-l1-use-lazy", "--eviction-policy", "LRU",
            "--coordinator-url", coordinator_url, "--coordinator-advertise-ip", "127.0.0.1", "--coordinator-event-reporting"]

    def _attach_engine(self, name: str) -> None:
        wait_until(f"{name} is ready", lambda: self.servers[name].status_of("/healthcheck") == 200, START)
        self._command("engine", name, f"tcp://127.0.0.1:{self._engine_ports[name]}", CHUNK_KIB)
        wait_until(f"{name} has reported", lambda: name in self.status()["ingest"]["streams"], TIMEOUT_SECONDS)

    def _engine(self, command: str, name: str, prompt: int) -> Any:
        tokens = prompt_tokens(prompt)
        return self._command(command, name, tokens.start, tokens.stop, "")

    def _command(self, command: str, name: str, *arguments: Any) -> Any:
        """Sends a command to inside/mp_forks.py and returns the response."""
        assert self._forks
        self._forks.tell(json.dumps([command, name, *arguments]))
        return json.loads(self._forks.answer(TIMEOUT_SECONDS))
