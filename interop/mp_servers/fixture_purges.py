"""Test fixture for purges: three real MP servers with P2P, each with a disk and an agent. The third gets no requests."""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from controllers import Endpoint
from mp_servers.fixture_coordinator import Coordinator, Relay, url
from mp_servers.fixture_drains import DiskServer
from mp_servers.fixture_jobs import TIMEOUT_SECONDS, JobsFixture, Server, prompt_fields
from processes import Ports
from release import Release

L1_PROMPTS = 32
REQUEST_INTERVAL_SECONDS = 0.25
STALL_SECONDS = 1.5  # below LMCache's timeout for a report, which would leave a gap


class Agent(Relay):
    """An agent, which takes the same flags as a relay."""

    def command(self) -> list[str]:
        binary, _subcommand, *flags = super().command()
        return [binary, "agent", *flags]


@dataclass(frozen=True)
class ShortQueueServer(DiskServer):
    """A server whose event queue overflows after a few requests instead of thousands."""

    def arguments(self, coordinator_url: str) -> list[str]:
        return [*super().arguments(coordinator_url), "--event-bus-queue-size", "8"]


@dataclass(frozen=True)
class SilentServer(DiskServer):
    """A server that sends no events, so kvctrl never learns the token IDs of the files that it writes."""

    def arguments(self, coordinator_url: str) -> list[str]:
        return [argument for argument in super().arguments(coordinator_url) if argument != "--coordinator-event-reporting"]


class PurgesFixture(JobsFixture):
    """Runs the processes of steps_purges.py."""

    def __init__(self, binary: str, release: Release, ports: Ports, run_dir: str) -> None:
        super().__init__(Coordinator(binary, None, Endpoint.take(ports), run_dir), release, ports)
        self._binary = binary
        self.servers = tuple(
            DiskServer(name, L1_PROMPTS, ports.take(), ports.take(), Endpoint.take(ports), os.path.join(run_dir, name + "-disk"))
            for name in ("mp-0", "mp-1", "mp-2"))
        self.busy = self.servers[:2]
        self.prompts = itertools.count(1)
        self.requests = 0  # the number of requests that traffic() has sent
        flags = ["--coordinator", url(self.coordinator.endpoint)]
        self._agents = {server.name: Agent(binary, None, Endpoint.take(ports), run_dir, server.name + "-agent", flags)
                        for server in self.servers}

    def start(self) -> None:
        for agent in self._agents.values():
            agent.start()
        super().start()

    def coordinator_url(self, server: Server) -> str:
        return url(self._agents[server.name].endpoint)

    def replace(self, server: Server) -> None:
        """Restarts the server of that name with new arguments. It keeps its disk."""
        self.stop(server)
        self._launch(server)
        self._attach_engine(server)
        self.wait_for_peer(server)

    def writer_and_reader(self, turn: int) -> tuple[Server, Server]:
        """Returns the two busy servers, which swap their roles with every turn."""
        first, second = self.busy
        return (first, second) if turn % 2 == 0 else (second, first)

    @contextmanager
    def traffic(self) -> Iterator[None]:
        """Has other tenants store prompts on each busy server and read them on the other. No other command may be sent meanwhile."""
        done = threading.Event()

        def serve() -> None:
            while not done.wait(REQUEST_INTERVAL_SECONDS):
                prompt = next(self.prompts)
                tenant = f"stayer-{prompt % 3}"
                writer, reader = self.writer_and_reader(prompt)
                self._engine("store", writer, prompt, tenant)
                self.hits(reader, [prompt], tenant)
                self.requests += 2

        with ThreadPoolExecutor(1) as pool:
            served = pool.submit(serve)
            try:
                yield
            finally:
                done.set()
            served.result()

    def store_while_stalled(self, server: Server, tenant: str) -> list[int]:
        """Stores prompts while the server's agent does not respond, which blocks the thread that empties the server's queue."""
        agent = self._agents[server.name].process
        assert agent
        stored = []
        deadline = time.monotonic() + STALL_SECONDS
        os.kill(agent.popen.pid, signal.SIGSTOP)
        try:
            while time.monotonic() < deadline:
                prompt = next(self.prompts)
                stored.append(prompt)
                self._engine("store", server, prompt, tenant)
                time.sleep(0.1)
        finally:
            os.kill(agent.popen.pid, signal.SIGCONT)
        return stored

    def is_unindexed(self, prompt: int, tenant: str) -> bool:
        """Reports whether the index lists no key of a prompt in any L1."""
        results = self.request("POST", "/directory/lookup", {**prompt_fields(prompt), "cache_salt": tenant})["results"]
        return not any(placement["tier"] == "l1" for result in results for placement in result["placements"])

    def ranks_in_l1(self, server: Server) -> Counter[str]:
        """Returns how many ranks of each chunk the index lists in a server's L1."""
        listed = self.request("GET", f"/directory/keys?tier=l1&instance_id={server.name}&limit=1000")["keys"]
        return Counter(entry["key"]["chunk_hash_hex"] for entry in listed)

    def readable(self, prompts: list[int], tenant: str) -> list[int]:
        """Returns the prompts of which an engine can read at least one chunk."""
        def is_readable(prompt: int) -> bool:
            return any(self._engine("retrieve", server, prompt, tenant) for server in self.busy)

        return [prompt for prompt in prompts if is_readable(prompt)]

    def purge(self, tenant: str) -> dict[str, Any]:
        return self.purge_by("--tenant", tenant)

    def purge_by(self, *selection: str) -> dict[str, Any]:
        command = [self._binary, "purge", *selection, "--yes", "--json", "--addr", url(self.coordinator.endpoint)]
        done = subprocess.run(command, capture_output=True, timeout=3 * TIMEOUT_SECONDS)
        result: dict[str, Any] = json.loads(done.stdout)
        self.remarks += [finding["detail"] for finding in result["obstacles"] + result["warnings"]]
        return result
