"""Tests what proves that an MP server can no longer run a transfer."""

import math
import socket
import threading
import unittest
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._mp import _outages, _recovery
from test_pending_transfers import Clock

SETTLE = _outages.SETTLE_SECONDS


class ProofTest(unittest.TestCase):
    def proven_at(self, respond: Callable[[float], tuple[float, Exception | None]], other_transport_at: float = math.inf,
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
        with (mock.patch.object(clock, "sleep", sleep, create=True),
              mock.patch.multiple(_outages, time=clock, all_threads_respond=sweep, has_other_transport=lambda _: clock.now >= other_transport_at),
              mock.patch.multiple(_recovery, last_break=lambda _: last_break(clock.now), uses_zmq=lambda _: uses_zmq)):
            _outages.wait_for_proof(adapter)
        return clock.now

    def test_stalled_server_responds(self) -> None:
        self.assertEqual(self.proven_at(lambda _: (300, None)), 300 + SETTLE)

    def test_only_grpc_keeps_a_client_on_its_thread(self) -> None:
        times = [self.proven_at(lambda _: (0, None), uses_zmq=uses_zmq, other_threads_at=300) for uses_zmq in (True, False)]
        self.assertEqual(times, [300 + SETTLE, SETTLE])

    def test_successor_has_the_other_transport(self) -> None:
        self.assertEqual(self.proven_at(lambda _: (math.inf, None), other_transport_at=30, other_threads_at=math.inf), 30 + SETTLE)

    def test_barrier_that_is_lost_with_its_connection_is_sent_again(self) -> None:
        proven_at = self.proven_at(lambda sent: (sent if sent > 59 else math.inf, None), last_break=lambda now: min(now, 59))
        self.assertAlmostEqual(proven_at, 60 + SETTLE, delta=1)

    def test_only_the_servers_own_errors_count(self) -> None:
        others = ("UNAVAILABLE: Socket closed", "CANCELLED", "UNKNOWN: Stream removed", "INTERNAL: Received RST_STREAM with error code 2",
                  "PERMISSION_DENIED: RBAC: access denied", "UNIMPLEMENTED: Received http2 header with status: 404")
        for own in ("UNIMPLEMENTED: Method not found!", "UNAUTHENTICATED: Invalid or missing API key", "INVALID_ARGUMENT: key",
                    "UNKNOWN: Exception calling application: 0", "INTERNAL: Exception deserializing request!"):
            def respond(sent: float, own: str = own) -> tuple[float, Exception]:
                return sent, RuntimeError(others[int(sent // 10)] if sent < 60 else own)

            self.assertAlmostEqual(self.proven_at(respond, uses_zmq=False), 60 + SETTLE, delta=1, msg=own)


class TransportTest(unittest.TestCase):
    def verdicts(self, greeting: bytes | None) -> list[bool]:
        """Returns whether engines with ZMQ and with gRPC take the server for a successor. Without a greeting, its port is closed."""
        def greet() -> None:
            for _ in range(2):
                with server.accept()[0] as connection:
                    connection.sendall(greeting or b"")

        with socket.socket() as server, mock.patch.object(_outages, "PROBE_SECONDS", 60):
            server.bind(("127.0.0.1", 0))
            if greeting is not None:
                server.listen()
                threading.Thread(target=greet, daemon=True).start()
            clients = {"tcp": SimpleNamespace(_message_queue_client=None), "grpc": SimpleNamespace()}
            adapters: list[Any] = [SimpleNamespace(kvctrl_server_url=f"{scheme}://127.0.0.1:{server.getsockname()[1]}", req_client=client)
                                   for scheme, client in clients.items()]
            return list(map(_outages.has_other_transport, adapters))

    def test_only_a_greeting_in_the_other_transport_is_proof(self) -> None:
        self.assertEqual(self.verdicts(bytes.fromhex("ff00000000000000017f")), [False, True])
        self.assertEqual(self.verdicts(bytes.fromhex("000018040000000000000400400000")), [True, False])
        for greeting in None, b"", b"HTTP/1.1 503 Service Unavailable\r\n":
            self.assertEqual(self.verdicts(greeting), [False, False])
