"""Tests when an engine registers again with its MP server."""

import threading
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._mp import _recovery

REFUSED = SimpleNamespace(result_=False, event_=None)


def nothing(*_: object) -> None:
    pass


def healthy() -> threading.Event:
    event = threading.Event()
    event.set()
    return event


class RecoveryTest(unittest.TestCase):
    def setUp(self) -> None:
        health = healthy()
        self.heartbeat = mock.Mock(_health_event=health)
        self.worker = mock.Mock(_health_event=health, _heartbeat=self.heartbeat, store_futures={}, retrieve_futures={})
        _recovery.create_worker_adapter(nothing, self.worker)

    def registrations_after(self, stores: Any = (), loads: Any = ()) -> int:
        """Finishes these transfers, and counts the registrations of the next two heartbeats."""
        def finish(worker: Any) -> None:
            worker.store_futures.clear()
            worker.retrieve_futures.clear()

        self.worker.store_futures.update(enumerate(stores))
        self.worker.retrieve_futures.update(enumerate((load, []) for load in loads))
        self.heartbeat.reset_mock()
        _recovery.note_refusals(finish, self.worker)
        for _ in range(2):
            _recovery.run_heartbeat(nothing, self.heartbeat)
        return int(self.heartbeat._recover_callback.call_count)

    def test_broken_connection_counts_as_a_failed_heartbeat(self) -> None:
        scheduler = mock.Mock(req_clients={"a": mock.Mock(), "b": mock.Mock(), "grpc": object()},
                              _health_events={name: healthy() for name in ("a", "b", "grpc")})
        _recovery.create_scheduler_adapter(nothing, scheduler)
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            for client in self.worker.req_client, scheduler.req_clients["b"]:
                _recovery.cancel_streams(nothing, client._message_queue_client)
        self.assertFalse(self.worker._health_event.is_set())
        self.assertEqual([event.is_set() for event in scheduler._health_events.values()], [True, False, True])

    def test_closing_a_connection_is_no_failure(self) -> None:
        _recovery.close_queue(lambda connection: _recovery.cancel_streams(nothing, connection), self.worker.req_client._message_queue_client)
        self.assertTrue(self.worker._health_event.is_set())

    def test_refused_transfer_registers_once_and_keeps_the_server_healthy(self) -> None:
        self.assertEqual((self.registrations_after(stores=[REFUSED] * 2), self.registrations_after(loads=[REFUSED])), (1, 1))
        self.assertTrue(self.worker._health_event.is_set())

    def test_other_transfers_do_not_register(self) -> None:
        pending, done = SimpleNamespace(result_=None, event_=None), SimpleNamespace(result_=True, event_=None)
        failed_copy, copied_by_engine = SimpleNamespace(result_=False, event_=object()), SimpleNamespace(result_=False)
        self.assertEqual(self.registrations_after([pending, done], [failed_copy, copied_by_engine]), 0)

    def test_leaves_an_unhealthy_server_to_lmcache(self) -> None:
        self.worker._health_event.clear()
        self.assertEqual(self.registrations_after([REFUSED]), 0)
