"""Tests what proves that an MP server can no longer run a transfer."""

import math
import socket
import tempfile
import unittest
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._mp import _outages, _recovery
from test_pending_transfers import Clock

SETTLE = _recovery.SETTLE_SECONDS


class ProofTest(unittest.TestCase):
    def proven_at(self, respond: Callable[[float], tuple[float, Exception | None]], refuses: Callable[[float], bool] = lambda _: False,
                  last_break: Callable[[float], float] = lambda _: -1, uses_zmq: bool = True,
                  other_threads_at: float = 0) -> float:
        """respond gets the time of a barrier, and returns the time and the error of its response. The others get the current time."""
        clock = Clock()

        def sleep(seconds: float) -> None:
            clock.now += seconds
            self.assertLess(clock.now, 1000, "the wait never ends")

        def send(*_: object) -> object:
            answered_at, error = respond(clock.now)
            return SimpleNamespace(query=lambda: clock.now >= answered_at, exception_=error)

        def sweep(_: object) -> bool:
            sleep(min(max(other_threads_at - clock.now, 0), _outages.SWEEP_SECONDS))
            return clock.now >= other_threads_at

        adapter: Any = mock.Mock(req_client=SimpleNamespace(store=send))
        with (mock.patch.object(clock, "sleep", sleep),
              mock.patch.multiple(_outages, time=clock, all_threads_respond=sweep, refuses_connections=lambda _: refuses(clock.now)),
              mock.patch.multiple(_recovery, last_break=lambda _: last_break(clock.now), uses_zmq=lambda _: uses_zmq)):
            _outages.wait_for_proof(adapter)
        return clock.now

    def test_stalled_server_responds(self) -> None:
        self.assertEqual(self.proven_at(lambda _: (300, None)), 300 + SETTLE)

    def test_only_grpc_keeps_a_client_on_its_thread(self) -> None:
        times = [self.proven_at(lambda _: (0, None), uses_zmq=uses_zmq, other_threads_at=300) for uses_zmq in (True, False)]
        self.assertEqual(times, [300 + SETTLE, SETTLE])

    def test_killed_server_refuses_connections(self) -> None:
        self.assertEqual(self.proven_at(lambda _: (math.inf, None), refuses=lambda now: now >= 30), 30 + SETTLE)

    def test_proxy_that_restarts_proves_nothing(self) -> None:
        self.assertEqual(self.proven_at(lambda _: (300, None), refuses=lambda now: now % 10 < 1), 300 + SETTLE)

    def test_barrier_that_is_lost_with_its_connection_is_sent_again(self) -> None:
        proven_at = self.proven_at(lambda sent: (sent if sent > 59 else math.inf, None), last_break=lambda now: min(now, 59))
        self.assertAlmostEqual(proven_at, 60 + SETTLE, delta=1)

    def test_only_the_servers_own_errors_count(self) -> None:
        def respond(sent: float) -> tuple[float, Exception]:
            return sent, RuntimeError("UNAVAILABLE" if sent < 60 else "UNIMPLEMENTED")

        self.assertAlmostEqual(self.proven_at(respond, uses_zmq=False), 60 + SETTLE, delta=1)


class PortTest(unittest.TestCase):
    def test_tcp(self) -> None:
        with socket.socket() as server:
            server.bind(("127.0.0.1", 0))
            urls = [f"{start}:{server.getsockname()[1]}" for start in ("tcp://127.0.0.1", "grpc://localhost")]
            self.assertEqual(list(map(_outages.refuses_connections, urls)), [True, True])
            with mock.patch.object(_outages, "_has_icmp_error", return_value=True):
                self.assertFalse(_outages.refuses_connections(urls[0]))
            server.listen(0)  # It never accepts, as if it were stalled, so later connections time out.
            self.assertEqual(list(map(_outages.refuses_connections, urls * 2)), [False] * 4)

    def test_unix_socket(self) -> None:
        with tempfile.TemporaryDirectory() as home, socket.socket(socket.AF_UNIX) as server:
            urls = [f"{scheme}://{home}/server" for scheme in ("ipc", "grpc+unix")]
            self.assertEqual(list(map(_outages.refuses_connections, urls)), [True, True])
            server.bind(f"{home}/server")
            self.assertEqual(list(map(_outages.refuses_connections, urls)), [True, True])
            server.listen()
            self.assertEqual(list(map(_outages.refuses_connections, urls)), [False, False])

    def test_name_that_does_not_resolve_proves_nothing(self) -> None:
        with mock.patch.object(socket, "getaddrinfo", side_effect=socket.gaierror):
            self.assertFalse(_outages.refuses_connections("tcp://server:5555"))
