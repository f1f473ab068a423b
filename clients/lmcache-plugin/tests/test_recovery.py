"""Tests when an engine registers again with its MP server."""

import threading
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._mp import _recovery

# The futures of transfers, in each state.
PENDING = SimpleNamespace(result_=None, event_=None)
DONE = SimpleNamespace(result_=True, event_=None)
REFUSED = SimpleNamespace(result_=False, event_=None)
FAILED_COPY = SimpleNamespace(result_=False, event_=object())
COPIED_BY_ENGINE = SimpleNamespace(result_=False)


def nothing(*_: object) -> None:
    """Stands in for the LMCache method that a hook wraps, which is the hook's first argument."""


def healthy() -> threading.Event:
    event = threading.Event()
    event.set()
    return event


class RecoveryTest(unittest.TestCase):
    def setUp(self) -> None:
        health = healthy()
        self.heartbeat = mock.Mock(_health_event=health)
        self.worker = mock.Mock(_health_event=health, _heartbeat=self.heartbeat, store_futures={}, retrieve_futures={})
        self.connection = self.worker.req_client._message_queue_client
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

    def break_connection(self) -> None:
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            _recovery.cancel_streams(nothing, self.connection)

    def test_broken_connection_counts_as_a_failed_heartbeat(self) -> None:
        # The scheduler has two servers, and the connection to b breaks.
        clients = {"a": mock.Mock(), "b": mock.Mock()}
        health = {server: healthy() for server in clients}
        scheduler = mock.Mock(req_clients=clients, _health_events=health)
        _recovery.create_scheduler_adapter(nothing, scheduler)
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            for client in self.worker.req_client, scheduler.req_clients["b"]:
                _recovery.cancel_streams(nothing, client._message_queue_client)
        self.assertFalse(self.worker._health_event.is_set())
        is_healthy = {server: event.is_set() for server, event in scheduler._health_events.items()}
        self.assertEqual(is_healthy, {"a": True, "b": False})

    def test_grpc_channel_breaks_when_it_stops_being_ready(self) -> None:
        observers: list[Any] = []
        worker = mock.Mock(_health_event=healthy(), req_client=SimpleNamespace(_channel=SimpleNamespace(subscribe=observers.append)))
        _recovery.create_worker_adapter(nothing, worker)
        for state in "IDLE", "CONNECTING", "READY":
            observers[0](SimpleNamespace(name=state))
        self.assertTrue(worker._health_event.is_set())
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            observers[0](SimpleNamespace(name="IDLE"))
        self.assertFalse(worker._health_event.is_set())

    def test_heartbeat_does_not_hide_a_break_that_follows_its_response(self) -> None:
        def beat(heartbeat: Any) -> None:
            _recovery.cancel_streams(nothing, self.connection)
            heartbeat._health_event.set()

        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            _recovery.run_heartbeat(beat, self.heartbeat)
        self.assertFalse(self.worker._health_event.is_set())

    def test_break_is_logged_once_and_starts_the_heartbeats(self) -> None:
        self.break_connection()
        with self.assertNoLogs("kvctrl_lmcache"):
            _recovery.cancel_streams(nothing, self.connection)
        _recovery.check_transfers(nothing, self.worker)
        self.worker._ensure_heartbeat_started.assert_called_once()

    def test_lost_transfers_are_given_up_even_if_the_server_is_back(self) -> None:
        load = mock.Mock()
        load.query.return_value = False  # It never ends.
        self.worker.retrieve_futures["request"] = (load, [])
        self.break_connection()
        self.worker._health_event.set()
        # LMCache gives up the transfers if it finds the server unhealthy.
        lmcache_sees_health = _recovery.check_transfers(lambda worker: worker._health_event.is_set(), self.worker)
        self.assertIs(lmcache_sees_health, False)

    def test_records_an_event_for_an_unhealthy_server(self) -> None:
        event = _recovery.create_recorded_event(nothing, self.worker)
        self.assertIs(event, self.worker.transfer_ctx.create_recorded_event.return_value)

    def test_closing_a_connection_is_no_failure(self) -> None:
        def close(connection: Any) -> None:
            _recovery.cancel_streams(nothing, connection)

        _recovery.close_queue(close, self.connection)
        self.assertTrue(self.worker._health_event.is_set())

    def test_refused_transfer_registers_once_and_keeps_the_server_healthy(self) -> None:
        self.assertEqual(self.registrations_after(stores=[REFUSED] * 2), 1)
        self.assertEqual(self.registrations_after(loads=[REFUSED]), 1)
        self.assertTrue(self.worker._health_event.is_set())

    def test_other_transfers_do_not_register(self) -> None:
        self.assertEqual(self.registrations_after(stores=[PENDING, DONE], loads=[FAILED_COPY, COPIED_BY_ENGINE]), 0)

    def test_leaves_an_unhealthy_server_to_lmcache(self) -> None:
        self.worker._health_event.clear()
        self.assertEqual(self.registrations_after(stores=[REFUSED]), 0)
