"""Test fixture for moves, drains and warm-ups: one coordinator and two real MP servers with P2P and no L2."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from controllers import Endpoint
from engine import INSIDE
from mp_servers.fixture_coordinator import Coordinator, url
from processes import START, Ports, Process, wait_until
from release import Release

PROMPT_TOKENS = 1024  # four chunks
CHUNK_KIB = 64  # on each of an engine's two workers
PROMPT_BYTES = 4 * 2 * CHUNK_KIB * 1024
TIMEOUT_SECONDS = 120  # for an engine command, a job, or a change to reach the directory


@dataclass(frozen=True)
class Server:
    """The addresses and the size of one MP server. A restart keeps all of them."""

    name: str
    capacity: int  # the number of prompts that fit into L1
    engine_port: int
    p2p_port: int
    http: Endpoint

    @classmethod
    def allocate(cls, name: str, capacity: int, ports: Ports) -> Server:
        return cls(name, capacity, engine_port=ports.take(), p2p_port=ports.take(), http=Endpoint.take(ports))

    def arguments(self, coordinator_url: str) -> list[str]:
        """Returns the arguments of `lmcache server`. The eviction settings and all intervals are LMCache's defaults."""
        return [
            "--instance-id", self.name, "--host", "127.0.0.1", "--port", str(self.engine_port),
            "--http-host", "127.0.0.1", "--http-port", str(self.http.rest), "--p2p-advertise-url", f"127.0.0.1:{self.p2p_port}",
            "--l1-size-gb", str(self.capacity * PROMPT_BYTES / 2**30), "--no-l1-use-lazy", "--eviction-policy", "LRU",
            "--coordinator-url", coordinator_url, "--coordinator-advertise-ip", "127.0.0.1", "--coordinator-event-reporting"]

    def status(self) -> dict[str, Any]:
        """Returns the server's own GET /status."""
        status: dict[str, Any] = self.http.request("GET", "/status")[1]
        return status


class JobsFixture:
    """Runs the processes and sends the requests of steps_jobs.py. Prompts are identified by number and share no prefix."""

    def __init__(self, coordinator: Coordinator, release: Release, ports: Ports, skip_l1: bool = False) -> None:
        self.coordinator = coordinator
        self.remarks: list[str] = []
        self.small = Server.allocate("mp-0", 32, ports)
        self.large = Server.allocate("mp-1", 128, ports)
        self.servers: tuple[Server, ...] = (self.small, self.large)
        self.has_temporary_copies = skip_l1 or not release.keeps_loads
        self._policy = ["--l2-prefetch-policy", "skip_l1"] if skip_l1 else []
        self._release = release
        self._forks: Process | None = None

    def start(self) -> None:
        """Starts all processes, and waits until each server can read from the other."""
        run_dir = self.coordinator.run_dir
        env = {**self._release.env(), "UCX_TLS": "tcp,sm,self", "UCX_NET_DEVICES": "lo"}  # keeps P2P on loopback
        command = [self._release.python, os.path.join(INSIDE, "mp_forks.py")]
        self._forks = Process("mp", command, os.path.join(run_dir, "mp.log"), env, run_dir, answers=True)
        self.coordinator.start()
        self._forks.answer(START)
        for server in self.servers:
            self._launch(server)
        for server in self.servers:
            self._attach_engine(server)
        for server in self.servers:
            self.wait_for_peer(server)

    def restart(self, server: Server) -> None:
        """Kills a server and starts it again with an empty L1. The new process may not have found its peer yet."""
        self.kill(server)
        self.start_again(server)

    def kill(self, server: Server) -> None:
        self._command("end", server, "SIGKILL")

    def start_again(self, server: Server) -> None:
        """Starts a server whose process has ended."""
        self._launch(server)
        self._attach_engine(server)
        wait_until(f"the directory lists nothing on {server.name}", lambda: self.listed_keys(server) == 0, TIMEOUT_SECONDS)

    def stop(self, server: Server) -> None:
        """Stops a server as Kubernetes does, and waits until its process has ended."""
        self._command("end", server, "SIGTERM")

    def p2p_timeouts(self, server: Server) -> int:
        """Returns how often the server has logged that a P2P peer did not respond."""
        return sum("P2P" in line and "timed out" in line for line in self._log_lines(server))

    def rejected_ports(self, server: Server) -> int:
        """Returns how often the server's client has rejected the address with which kvctrl makes the server drop a peer."""
        return sum("ZMQError" in line and ":-1" in line or "ValueError: Invalid IPv6 URL" in line for line in self._log_lines(server))

    def wait_for_peer(self, server: Server) -> None:
        wait_until(f"{server.name} has a P2P peer", lambda: server.status()["p2p_peers"], TIMEOUT_SECONDS)

    def close(self) -> None:
        """Does nothing: the caller ends all processes of the run."""

    # Engines

    def store(self, server: Server, prompts: Iterable[int]) -> None:
        """Has the server's engine compute and store the prompts."""
        self.store_for(server, prompts, "")

    def store_for(self, server: Server, prompts: Iterable[int], tenant: str) -> None:
        for prompt in prompts:
            if self._engine("store", server, prompt, tenant) != PROMPT_TOKENS:
                raise RuntimeError(f"{server.name} did not store prompt {prompt}")

    def hits(self, server: Server, prompts: Iterable[int], tenant: str = "") -> list[int]:
        """Returns the prompts that the server's engine reads in full and with the right content, from L1 or from the peer."""
        return [prompt for prompt in prompts if self._engine("retrieve", server, prompt, tenant) == PROMPT_TOKENS]

    @contextmanager
    def looking_up(self, server: Server, prompt: int) -> Iterator[list[float]]:
        """Keeps the server's engine busy with lookups, and collects their durations. No other command may be sent meanwhile."""
        seconds: list[float] = []
        done = threading.Event()

        def look_up() -> None:
            while not seconds or not done.wait(0.25):
                began = time.monotonic()
                self.hits(server, [prompt])
                seconds.append(time.monotonic() - began)

        with ThreadPoolExecutor(1) as pool:
            lookups = pool.submit(look_up)
            try:
                yield seconds
            finally:
                done.set()
            lookups.result()

    def begin_reads(self, server: Server, prompts: Iterable[int]) -> None:
        """Starts a request for each prompt and leaves it waiting between lookup and retrieve, as in vLLM's queue.

        The server fetches the chunks that it lacks from its peer. These temporary copies are reported like any store, and
        are deleted when the request has read them.
        """
        for prompt in prompts:
            if self._engine("lookup", server, prompt) != PROMPT_TOKENS:
                raise RuntimeError(f"{server.name} did not find prompt {prompt}")

    def finish_reads(self, server: Server, prompts: Iterable[int]) -> list[int]:
        """Resumes the requests of begin_reads, and returns the prompts that were read in full and with the right content."""
        return [prompt for prompt in prompts if self._engine("resume", server, prompt) == PROMPT_TOKENS]

    def clear(self, server: Server) -> None:
        """Empties the server's L1, so that its peer's engine can hit only the peer's own copies."""
        self.empty_l1(server)
        wait_until(f"the directory lists nothing on {server.name}", lambda: self.listed_keys(server) == 0, TIMEOUT_SECONDS)

    def empty_l1(self, server: Server) -> None:
        """Is like clear, but does not wait for the directory."""
        def is_empty() -> bool:
            self._command("clear", server)  # skips keys that a P2P read still locks
            return bool(l1_status(server)["total_object_count"] == 0)

        wait_until(f"the L1 of {server.name} is empty", is_empty, TIMEOUT_SECONDS)

    # Coordinator

    def coordinator_url(self, server: Server) -> str:
        """Returns the URL that a server reports to."""
        return url(self.coordinator.endpoint)

    def listing(self, server: Server) -> dict[str, Any]:
        """Returns the server's entry in GET /instances, or an empty dictionary."""
        return next((entry for entry in self.request("GET", "/instances")["instances"] if entry["instance_id"] == server.name), {})

    def withdrawn_listing(self, server: Server) -> dict[str, Any]:
        """Returns the server's entry in GET /instances if it has no usable address for P2P lookups."""
        entry = self.listing(server)
        return entry if entry and (entry["mq_port"] <= 0 or entry["ip"] != "127.0.0.1") else {}

    def listed(self, server: Server, prompts: Iterable[int]) -> list[int]:
        """Returns the prompts that the directory lists in full on the server."""
        def is_listed(prompt: int) -> bool:
            matches = self.request("POST", "/directory/match", prompt_fields(prompt))["instances"]
            return any(match["instance_id"] == server.name and match["tokens"] == PROMPT_TOKENS for match in matches)

        return [prompt for prompt in prompts if is_listed(prompt)]

    def listed_keys(self, server: Server) -> int:
        """Returns the number of keys that the directory lists on the server."""
        return int(self.request("GET", f"/directory/keys?limit=1&instance_id={server.name}")["total"])

    def wait_until_listed(self, server: Server, prompts: Iterable[int]) -> None:
        wanted = list(prompts)
        wait_until(f"the directory lists prompts {wanted} on {server.name}", lambda: self.listed(server, wanted) == wanted, TIMEOUT_SECONDS)

    def start_move(self, source: Server, target: Server, prompt: int) -> str:
        """Starts a move and returns its job ID."""
        body = {"source_instance_id": source.name, "target_instance_id": target.name, **prompt_fields(prompt)}
        return str(self.request("POST", "/cache/moves", body)["move_id"])

    def start_job(self, kind: str, server: Server) -> str:
        """Starts a "drain" or a "warm" job and returns its ID."""
        return str(self.request("POST", f"/instances/{server.name}/{kind}", {})["event_id"])

    def let_jobs_run(self, job_ids: Iterable[str], seconds: float) -> None:
        """Returns when all jobs have finished or the time is up, whichever comes first."""
        deadline = time.monotonic() + seconds
        for job_id in job_ids:
            while not self._finished_job(job_id) and time.monotonic() < deadline:
                time.sleep(0.1)

    def wait_for_job(self, job_id: str, seconds: float = TIMEOUT_SECONDS) -> dict[str, Any]:
        """Returns the final GET /events/{id} of a job."""
        return wait_until(f"job {job_id} has finished", lambda: self._finished_job(job_id), seconds)

    def request(self, method: str, path: str, body: Any = None) -> Any:
        """Sends a request to the coordinator and returns the response body. Any status other than 200 or 202 is an error."""
        status, response = self.coordinator.endpoint.request(method, path, body)
        if status not in (200, 202):
            raise RuntimeError(f"{method} {path}: {status} {response}")
        return response

    def _finished_job(self, job_id: str) -> dict[str, Any]:
        """Returns the job, or an empty dictionary while the job is running."""
        job: dict[str, Any] = self.request("GET", f"/events/{job_id}")
        return job if job.get("finished_us") else {}

    # Processes

    def _log_lines(self, server: Server) -> list[str]:
        with open(os.path.join(self.coordinator.run_dir, server.name + ".log"), errors="replace") as log:
            return log.readlines()

    def _launch(self, server: Server) -> None:
        log = os.path.join(self.coordinator.run_dir, server.name + ".log")
        self._command("start", server, log, [*server.arguments(self.coordinator_url(server)), *self._policy])

    def _attach_engine(self, server: Server) -> None:
        wait_until(f"{server.name} is ready", lambda: server.http.status_of("/healthcheck") == 200, START)
        address = f"tcp://127.0.0.1:{server.engine_port}"  # After a restart, gRPC can still be backing off from it.
        wait_until(f"{server.name} has an engine", lambda: isinstance(self._command("engine", server, address, CHUNK_KIB), int), TIMEOUT_SECONDS)
        wait_until(f"{server.name} is registered", lambda: self.listing(server), TIMEOUT_SECONDS)

    def _engine(self, command: str, server: Server, prompt: int, tenant: str = "") -> Any:
        tokens = prompt_tokens(prompt)
        return self._command(command, server, tokens.start, tokens.stop, tenant)

    def _command(self, command: str, server: Server, *arguments: Any) -> Any:
        """Sends a command to inside/mp_forks.py and returns the response."""
        assert self._forks
        self._forks.tell(json.dumps([command, server.name, *arguments]))
        return json.loads(self._forks.answer(TIMEOUT_SECONDS))


def l1_status(server: Server) -> dict[str, Any]:
    """Returns the L1 section of the server's GET /status."""
    status: dict[str, Any] = server.status()["storage_manager"]["l1_manager"]
    return status


def prompt_tokens(prompt: int) -> range:
    return range(prompt * 100_000, prompt * 100_000 + PROMPT_TOKENS)


def prompt_fields(prompt: int) -> dict[str, Any]:
    """Returns the request fields that identify a prompt."""
    return {"model_name": "m", "world_size": 2, "token_ids": list(prompt_tokens(prompt))}
