"""Tests when a rank reports that the transfers of a step have ended."""

import math
import threading
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._mp import _outages, _pending_transfers, _recovery


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now


class Future:
    """The server responds when it has begun to copy, and the copy ends later. Like LMCache's, it raises the error of a response."""

    def __init__(self, clock: Clock, responds_at: float, ends_at: float) -> None:
        self.clock, self.ends_at, self.queries = clock, ends_at, 0
        self.response = SimpleNamespace(query=lambda: clock.now >= responds_at, result=self._respond, exception_=None)
        self.raw_future_ = self.response

    def _respond(self, _timeout: object) -> tuple[bytes, bool]:
        if self.response.exception_:
            raise self.response.exception_
        return b"event", True

    @property
    def result(self) -> Any:
        return self.raw_future_.result(None) if self.raw_future_.query() else None

    def query(self) -> bool:
        self.queries += 1
        return self.result is not None and (not self.result[0] or self.clock.now >= self.ends_at)


class Adapter:
    """Like LMCache's, it remembers only the last store of a request. Its server responds to barriers from the time resumes_at."""

    def __init__(self, clock: Clock) -> None:
        self._health_event = threading.Event()
        self.store_futures: dict[str, object] = {}
        self.retrieve_futures: dict[str, object] = {}
        self.resumes_at = 0.0
        self.req_client = mock.Mock()
        self.req_client.store.return_value.query = lambda: clock.now >= self.resumes_at
        self._create_key = mock.Mock()

    def _submit(self, request: str, future: object) -> None:
        if future:
            self.store_futures[request] = future

    def _load(self, request: str, future: object) -> None:
        self.retrieve_futures[request] = future, []

    submit = wrap(_submit, _pending_transfers.submit_store_request)
    load = wrap(_load, _pending_transfers.submit_retrieve_request)


class TransfersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.adapter = Adapter(self.clock)
        self.connector: Any = SimpleNamespace(worker_adapter=self.adapter)
        self.breaks: list[float] = []
        self.log = mock.Mock()

        def last_break(_: object) -> float:
            return max((time for time in self.breaks if time <= self.clock.now), default=-math.inf)

        self.proof_at = math.inf
        self.watch = mock.Mock(return_value=SimpleNamespace(is_set=lambda: self.clock.now >= self.proof_at))
        patches: list[Any] = [mock.patch.multiple(_pending_transfers, time=self.clock, _logger=self.log),
                              mock.patch.object(_recovery, "last_break", last_break), mock.patch.object(_outages, "watch", self.watch)]
        for patch in patches:
            patch.start()
            self.addCleanup(patch.stop)

    def begin_step(self, name: str = "") -> None:
        _pending_transfers.handle_preemptions(lambda *_: None, self.connector, SimpleNamespace(kvctrl_step=name))

    def end_step(self, report: Any = None) -> dict[str, int]:
        report = _pending_transfers.build_connector_worker_meta(SimpleNamespace, lambda _: report, self.connector)
        return report.completed_store_requests if report else {}

    def store(self, step: str, responds_at: float = 0, ends_at: float = math.inf) -> Future:
        """Begins a step with a store that reads its blocks until the time ends_at."""
        self.begin_step(step)
        self.adapter.submit("request", future := Future(self.clock, responds_at, ends_at))
        return future

    def reports(self) -> dict[str, float]:
        """Runs a step each second for 200 s, and returns when each earlier one was reported. The clock cannot be slept on."""
        times: dict[str, float] = {}
        for _ in range(200):
            self.begin_step()
            for name, ranks in self.end_step().items():
                self.assertEqual((name in times, ranks), (False, 1))
                times[name] = self.clock.now
            self.clock.now += 1
        return times

    def test_step_is_reported_when_its_last_transfer_has_ended(self) -> None:
        self.store("a", ends_at=7)
        self.adapter.load("other", Future(self.clock, 0, 3))
        self.store("b", ends_at=2)
        self.assertEqual(self.reports(), {"a": 7, "b": 2})
        self.log.warning.assert_not_called()

    def test_store_may_follow_the_report_of_its_own_step(self) -> None:
        """With speculative decoding, it does."""
        self.begin_step("a")
        self.assertEqual(self.end_step(), {})
        self.adapter.submit("request", Future(self.clock, 0, 3))
        self.assertEqual(self.reports(), {"a": 3})

    def test_lmcaches_own_report_is_kept(self) -> None:
        self.store("a", ends_at=0)
        self.begin_step()
        self.assertEqual(self.end_step(SimpleNamespace(completed_store_requests={"request": 1})), {"request": 1, "a": 1})

    def test_stalled_server_ends_the_transfers_that_lmcache_has_given_up(self) -> None:
        self.adapter.resumes_at = 100
        self.store("a", responds_at=100, ends_at=101)
        self.begin_step("b")
        self.adapter.load("request", Future(self.clock, 100, 102))
        self.adapter.store_futures.clear()  # as after a failed heartbeat
        self.adapter.retrieve_futures.clear()
        self.assertEqual(self.reports(), {"a": 101, "b": 102})
        self.adapter.req_client.store.assert_called_once()

    def test_dropped_stores_fail_after_one_barrier(self) -> None:
        stores = [self.store(step, responds_at=math.inf) for step in "abc"]
        self.assertEqual(self.reports(), dict.fromkeys("abc", _pending_transfers.SLOW_SECONDS + 1))
        self.assertEqual([store.result for store in stores], [(b"", False)] * 3)
        self.adapter.req_client.store.assert_called_once()

    def test_barrier_says_nothing_of_later_stores(self) -> None:
        self.store("a", responds_at=math.inf)
        self.clock.now = _pending_transfers.SLOW_SECONDS
        self.end_step()
        later = self.store("b", responds_at=8, ends_at=9)
        self.assertEqual(self.reports(), {"a": 5, "b": 9})
        self.assertEqual(later.result, (b"event", True))

    def test_grpc_needs_no_barrier(self) -> None:
        self.adapter.req_client = mock.Mock(spec=[])
        self.store("a", responds_at=20, ends_at=21)
        self.assertEqual(self.reports(), {"a": 21})

    def test_only_proof_ends_a_transfer_after_a_break(self) -> None:
        self.adapter.resumes_at, self.proof_at = 20.5, 90  # The barrier from before the break proves nothing.
        unanswered, queued = self.store("a", responds_at=math.inf), self.store("b")
        self.adapter.load("request", Future(self.clock, math.inf, math.inf))
        self.breaks += range(20, 100)  # A proxy accepts connections, and closes them.
        self.assertEqual(self.reports(), {"a": 90, "b": 90})
        self.watch.assert_called_once()
        self.assertEqual((unanswered.result, queued.result), ((b"", False), (b"event", True)))

    def test_copy_that_ends_after_a_break_needs_no_other_proof(self) -> None:
        self.store("a", ends_at=30)
        self.breaks.append(20)
        self.assertEqual(self.reports(), {"a": 30})

    def test_error_of_grpc_is_no_proof_and_never_reaches_lmcache(self) -> None:
        self.adapter.req_client, self.proof_at = mock.Mock(spec=[]), 60
        store = self.store("a")
        store.response.exception_ = ConnectionError()
        self.assertFalse(store.query())
        self.assertEqual((self.reports(), store.result), ({"a": 60}, (b"", False)))

    def test_rank_that_copies_itself_needs_no_proof(self) -> None:
        self.begin_step("a")
        self.adapter.submit("request", SimpleNamespace(query=lambda: self.clock.now >= 50))
        self.breaks += range(20, 100)
        self.assertEqual(self.reports(), {"a": 50})
        self.watch.assert_not_called()

    def test_step_queries_a_transfer_once(self) -> None:
        store = self.store("a")
        self.end_step()
        self.assertEqual(store.queries, 1)

    def test_earlier_break_needs_no_proof(self) -> None:
        self.breaks.append(-1)
        self.store("a", ends_at=30)
        self.assertEqual(self.reports(), {"a": 30})
        self.watch.assert_not_called()

    def test_failed_or_skipped_store_holds_nothing(self) -> None:
        self.begin_step("failed")
        self.adapter.submit("failed", SimpleNamespace(query=mock.Mock(side_effect=ConnectionError)))
        self.store("running")
        self.begin_step("skipped")
        self.adapter.submit("request", None)
        self.assertEqual(self.reports(), {"failed": 0, "skipped": 0})
