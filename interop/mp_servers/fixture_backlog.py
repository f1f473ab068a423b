"""Test fixture for late cache events: the servers of fixture_jobs.py, each behind a real relay that can fall behind."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from controllers import Endpoint
from mp_servers.fixture_coordinator import Coordinator, Relay, url
from mp_servers.fixture_jobs import JobsFixture, Server
from mp_servers.slow_link import SlowLink
from processes import Ports
from release import Release

BACKLOG_SECONDS = 60


class BacklogFixture(JobsFixture):
    """Runs the processes of steps_backlog.py."""

    def __init__(self, binary: str, release: Release, ports: Ports, run_dir: str) -> None:
        super().__init__(Coordinator(binary, None, Endpoint.take(ports), run_dir), release, ports)
        self._links = {server.name: SlowLink(ports.take(), self.coordinator.endpoint) for server in (self.small, self.large)}
        self._relays = {name: Relay(binary, None, Endpoint.take(ports), run_dir, f"{name}-relay", ["--coordinator", link.url])
                        for name, link in self._links.items()}

    def start(self) -> None:
        for relay in self._relays.values():
            relay.start()
        super().start()

    def close(self) -> None:
        for link in self._links.values():
            link.close()

    def coordinator_url(self, server: Server) -> str:
        return url(self._relays[server.name].endpoint)

    @contextmanager
    def backlog(self, server: Server) -> Iterator[None]:
        """Makes the server's relay deliver every event a minute late."""
        self._links[server.name].delay = BACKLOG_SECONDS
        try:
            yield
        finally:
            self._links[server.name].delay = 0
