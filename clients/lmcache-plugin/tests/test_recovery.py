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
        _recovery.check_transfers(finish, self.worker)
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

    def break_connection(self) -> None:
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            _recovery.cancel_streams(nothing, self.worker.req_client._message_queue_client)

    def test_transfers_of_a_surviving_server_end_before_they_are_given_up(self) -> None:
        store = self.worker.store_futures["request"] = mock.Mock(**{"query.side_effect": [False, False, True]})
        self.break_connection()
        with mock.patch.object(_recovery, "SETTLE_SECONDS", 3600):
            self.assertTrue(_recovery.has_just_broken(self.worker))
            self.assertEqual(_recovery.check_transfers(lambda _: store.query.call_count, self.worker), 3)
        self.worker._ensure_heartbeat_started.assert_called_once()

    def test_lost_transfers_are_given_up_even_if_the_server_is_back(self) -> None:
        self.worker.retrieve_futures["request"] = mock.Mock(**{"query.return_value": False}), []
        self.break_connection()
        self.worker._health_event.set()
        with mock.patch.object(_recovery, "SETTLE_SECONDS", 0):
            self.assertIs(_recovery.check_transfers(lambda worker: worker._health_event.is_set(), self.worker), False)

    def test_records_an_event_for_an_unhealthy_server(self) -> None:
        self.assertIs(_recovery.create_recorded_event(nothing, self.worker), self.worker.transfer_ctx.create_recorded_event.return_value)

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
