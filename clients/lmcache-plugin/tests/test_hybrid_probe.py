"""Tests with which MP servers a hybrid model registers."""

import contextlib
import threading
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._mp import _hybrid_probe, _recovery

CHUNK = 4


def response(value: object = None) -> mock.Mock:
    return mock.Mock(**{"result.return_value": value})


class Server:
    """It stands in for both the client and the transfer context of a rank. Group 0 has the states, and group 1 the attention layers."""

    def __init__(self, separates: bool, room: list[int] | None = None) -> None:
        self.separates = separates
        self.room = room or [2]  # the number of chunks that fit at each store; the last one repeats
        self.chunks = self.stores = self.locks = 0
        self.unit = 1  # of a lookup's result, per chunk
        self.has_state: list[bool] = []
        self.sessions: dict[str, Any] = {}
        self.is_registered = False

    def create_recorded_event(self) -> None:
        pass

    def submit_store(self, name: str, key: Any, caches: object, blocks: list[list[int]], *_: object) -> mock.Mock:
        self.sessions[name] = key
        self.chunks = self.room[min(self.stores, len(self.room) - 1)]
        self.has_state = [bool(block) or not self.separates for block in blocks[0]]
        self.stores += 1
        return response(True)

    def lookup(self, key: Any, _: int) -> mock.Mock:
        self.sessions[key.request_id] = key
        self.locks += 1
        return response()

    def wait_prefetch_status(self, name: str, _: float) -> mock.Mock:
        chunks = min(self.chunks, self.sessions[name].end // CHUNK)
        return response(self.unit * max((count for count in range(1, chunks + 1) if self.has_state[count - 1]), default=0))

    def free_lookup_locks(self, *_: object) -> mock.Mock:
        self.locks -= 1
        return response()

    def end_session(self, name: str) -> mock.Mock:
        del self.sessions[name]
        return response()

    def unregister(self) -> None:
        self.is_registered = False


class ProbeTest(unittest.TestCase):
    def setUp(self) -> None:
        groups = [SimpleNamespace(recurrent_state=True, tokens_per_block=CHUNK), SimpleNamespace(recurrent_state=False, tokens_per_block=2)]
        self.adapter = mock.Mock(_mq_timeout=1, engine_group_infos=groups, lmcache_tokens_per_chunk=CHUNK, _health_event=threading.Event())
        patch = mock.patch.object(_hybrid_probe, "_RETRY_SECONDS", 0)
        patch.start()
        self.addCleanup(patch.stop)

    def register(self, server: Server) -> None:
        self.adapter.req_client = self.adapter.transfer_ctx = server
        try:
            _hybrid_probe.probe_server(lambda *_, **fields: SimpleNamespace(**fields), contextlib.nullcontext,
                                       lambda *_: setattr(server, "is_registered", True), self.adapter, {"layer": mock.Mock()})
        finally:
            self.assertEqual((server.sessions, server.locks), ({}, 0))

    def check_refused(self, server: Server, reason: str) -> None:
        with self.assertLogs("kvctrl_lmcache", "ERROR"), self.assertRaisesRegex(ValueError, reason):
            self.register(server)
        self.assertFalse(server.is_registered)

    def test_accepts_a_safe_server_once_it_has_room(self) -> None:
        server = Server(separates=True, room=[0, 1, 2])
        self.register(server)
        self.assertEqual((server.is_registered, server.stores), (True, 3))

    def test_understands_a_server_that_counts_tokens(self) -> None:
        safe, unsafe = Server(separates=True, room=[1, 2]), Server(separates=False)
        safe.unit = unsafe.unit = CHUNK
        self.register(safe)
        self.assertEqual((safe.is_registered, safe.stores), (True, 2))
        self.check_refused(unsafe, "--separate-object-groups")

    def test_does_not_take_a_full_server_for_a_safe_one(self) -> None:
        self.check_refused(Server(separates=False, room=[0, 1, 2]), "--separate-object-groups")

    def test_refuses_a_server_that_stores_nothing(self) -> None:
        with mock.patch.object(_hybrid_probe, "STORE_SECONDS", 0):
            self.check_refused(Server(separates=True, room=[0]), "does not store the two chunks")
        self.register(Server(separates=True))

    def test_tests_an_unsafe_server_again_only_after_its_restart(self) -> None:
        server = Server(separates=False)
        for _ in range(2):
            self.check_refused(server, "--separate-object-groups")
        self.assertEqual(server.stores, 1)
        with mock.patch.object(_recovery, "last_break", return_value=1.0):
            self.register(Server(separates=True))

    def test_other_models_send_nothing(self) -> None:
        states, attention = self.adapter.engine_group_infos
        for groups in [states], [attention], [attention, attention]:
            self.adapter.engine_group_infos = groups
            server = Server(separates=False)
            self.register(server)
            self.assertEqual((server.is_registered, server.stores), (True, 0))
