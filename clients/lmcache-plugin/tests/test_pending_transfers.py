"""Tests which steps wait for the MP server's transfers, and for how long. The clock advances only while a rank sleeps."""

import math
import pickle
import threading
import unittest
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache import _new_blocks
from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._mp import _outages, _pending_transfers, _recovery


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += 0.25


class Pool:
    def _allocate(self, *blocks: int) -> list[SimpleNamespace]:
        return [SimpleNamespace(block_id=block) for block in blocks]

    allocate = wrap(_allocate, _new_blocks.get_new_blocks)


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

    def _submit(self, request: str, op: object, future: object) -> None:
        if future:
            self.store_futures[request] = future

    def _load(self, request: str, blocks: list[int], future: object) -> None:
        self.retrieve_futures[request] = future, blocks

    submit = wrap(_submit, _pending_transfers.submit_store_request)
    load = wrap(_load, _pending_transfers.submit_retrieve_request)


class TransfersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.clock, self.pool = Clock(), Pool()
        self.adapter, self.connector = Adapter(self.clock), SimpleNamespace()
        _new_blocks.bind_gpu_block_pool(lambda *_: None, self.connector, self.pool)
        self.breaks: list[float] = []
        self.log = mock.Mock()

        def last_break(_: object) -> float:
            return max((time for time in self.breaks if time <= self.clock.now), default=-math.inf)

        self.proof_at = math.inf
        self.watch = mock.Mock(return_value=SimpleNamespace(is_set=lambda: self.clock.now >= self.proof_at))
        patches: list[Any] = [mock.patch.multiple(_pending_transfers, time=self.clock, _transfers=[], _logger=self.log),
                              mock.patch.object(_recovery, "last_break", last_break), mock.patch.object(_outages, "watch", self.watch)]
        for patch in patches:
            patch.start()
            self.addCleanup(patch.stop)

    def store(self, *groups: list[int], responds_at: float = 0, ends_at: float = math.inf) -> Future:
        """Submits a store that reads these groups of GPU blocks until the time ends_at."""
        future = Future(self.clock, responds_at, ends_at)
        self.adapter.submit("request", SimpleNamespace(block_ids=groups), future)
        return future

    def warnings(self) -> list[str]:
        return [call.args[0] % call.args[1:] for call in self.log.warning.call_args_list]

    def schedule(self, *blocks: int) -> object:
        """Allocates the blocks, and returns the step's metadata as a worker receives it from the scheduler."""
        for block in blocks:
            self.pool.allocate(block)
        build = wrap(lambda *_: SimpleNamespace(), _pending_transfers.build_connector_meta)
        return pickle.loads(pickle.dumps(build(self.connector, None)))

    def start_of_step(self, *blocks: int) -> float:
        """Runs a step that has allocated these blocks, and returns the time at which it may write to them."""
        times = []
        wrap(lambda *_: times.append(self.clock.now), _pending_transfers.handle_preemptions)(None, self.schedule(*blocks))
        return times[0]

    def test_step_waits_only_for_the_stores_that_read_its_new_blocks(self) -> None:
        self.store([1, 2], [3, 4], ends_at=2)
        self.store([5, 6], [7, 8], ends_at=5)
        self.store([9], [10], ends_at=7)
        self.assertEqual(self.start_of_step(), 0)
        self.assertEqual(self.start_of_step(11, 12), 0)  # No store reads these blocks.
        self.assertEqual(self.start_of_step(11, 4), 2)  # It waits for the first store.
        self.assertEqual(self.start_of_step(1), 2)  # That store has already ended.
        self.assertEqual(self.start_of_step(10, 5), 7)  # It waits for both other stores.
        self.start_of_step()
        self.assertEqual(_pending_transfers._transfers, [])
        self.assertEqual(self.warnings(), [])

    def test_store_of_a_block_does_not_delay_the_steps_after_its_allocation(self) -> None:
        self.start_of_step(1)
        self.store([1])
        self.assertEqual(self.start_of_step(), 0)

    def test_v2_runner_waits_before_it_zeroes_blocks(self) -> None:
        self.store([1], ends_at=2)
        self.store([2], ends_at=3)
        times = []
        update = wrap(lambda *_: times.append(self.clock.now), partial(_new_blocks.update_requests, _pending_transfers.wait_for_transfers))
        for metadata in None, self.schedule(1), SimpleNamespace(metadata=(object(), self.schedule(2))):  # The last is MultiConnector's.
            update(None, SimpleNamespace(kv_connector_metadata=metadata))
        self.assertEqual(times, [0, 2, 3])

    def test_waits_for_a_stalled_server_and_says_so(self) -> None:
        self.adapter.resumes_at = 100
        self.store([1], responds_at=100, ends_at=101)
        self.store([2], responds_at=100, ends_at=102)
        self.adapter.store_futures.clear()  # LMCache gives up when a heartbeat fails.
        self.assertEqual(self.start_of_step(1, 2), 102)
        self.adapter.req_client.store.assert_called_once()
        first, reminder, last = self.warnings()
        self.assertIn("has waited 5 s for its MP server", first)
        self.assertIn("has waited 65 s", reminder)
        self.assertIn("continues after waiting 102 s", last)

    def test_waits_for_a_load_that_lmcache_has_given_up(self) -> None:
        self.adapter.resumes_at = 40
        self.adapter.load("request", [1, 2], Future(self.clock, 40, 41))
        self.adapter.retrieve_futures.clear()
        self.assertEqual([self.start_of_step(3), self.start_of_step(2)], [0, 41])

    def test_lost_stores_fail_and_delay_the_engine_once(self) -> None:
        stores = [self.store([block], responds_at=math.inf) for block in (1, 2, 3)]
        self.assertEqual([self.start_of_step(1, 2), self.start_of_step(3)], [5.25, 5.25])
        self.assertEqual([store.result for store in stores], [(b"", False)] * 3)

    def test_lost_store_fails_even_if_no_step_needs_its_blocks(self) -> None:
        """LMCache keeps the blocks of its request until then."""
        store = self.store([1], responds_at=math.inf)
        self.clock.now = _pending_transfers.SLOW_SECONDS
        for _ in range(2):
            self.start_of_step()
        self.assertTrue(store.query())

    def test_barrier_says_nothing_of_later_stores(self) -> None:
        self.store([1], responds_at=math.inf)
        self.start_of_step(1)
        later = self.store([2], responds_at=8, ends_at=9)
        self.assertEqual(self.start_of_step(2), 9)
        self.assertEqual(later.result, (b"event", True))

    def test_grpc_needs_no_barrier(self) -> None:
        self.adapter.req_client = mock.Mock(spec=[])
        self.store([1], responds_at=20, ends_at=21)
        self.assertEqual(self.start_of_step(1), 21)

    def test_only_proof_ends_the_wait_after_a_break(self) -> None:
        self.adapter.resumes_at, self.proof_at = 20.5, 90  # The barrier from before the break proves nothing.
        unanswered, queued = self.store([1], responds_at=math.inf), self.store([2])
        self.adapter.load("request", [3], Future(self.clock, math.inf, math.inf))
        self.breaks += range(20, 100)  # A proxy accepts connections, and closes them.
        self.assertEqual([self.start_of_step(1), self.start_of_step(2, 3)], [90, 90])
        self.watch.assert_called_once()
        self.assertEqual((unanswered.result, queued.result), ((b"", False), (b"event", True)))

    def test_copy_that_ends_after_a_break_needs_no_other_proof(self) -> None:
        self.store([1], ends_at=30)
        self.breaks.append(20)
        self.assertEqual(self.start_of_step(1), 30)

    def test_error_of_grpc_is_no_proof_and_never_reaches_lmcache(self) -> None:
        self.adapter.req_client, self.proof_at = mock.Mock(spec=[]), 60
        store = self.store([1])
        store.response.exception_ = ConnectionError()
        self.assertFalse(store.query())
        self.assertEqual((self.start_of_step(1), store.result), (60, (b"", False)))

    def test_rank_that_copies_itself_needs_no_proof(self) -> None:
        self.adapter.submit("request", SimpleNamespace(block_ids=[[1]]), SimpleNamespace(query=lambda: False))
        self.breaks += range(20, 100)
        self.assertEqual(self.start_of_step(1), 20 + _recovery.SETTLE_SECONDS)

    def test_step_queries_an_unrelated_transfer_once(self) -> None:
        unrelated, _ = self.store([1]), self.store([2], ends_at=3)
        metadata = self.schedule(2)
        _new_blocks.update_requests(_pending_transfers.wait_for_transfers, lambda *_: None, None, SimpleNamespace(kv_connector_metadata=metadata))
        _pending_transfers.handle_preemptions(lambda *_: None, None, metadata)
        self.assertEqual((self.clock.now, unrelated.queries), (3, 1))

    def test_earlier_break_does_not_end_the_wait(self) -> None:
        self.breaks.append(-1)
        self.store([1], ends_at=30)
        self.assertEqual(self.start_of_step(1), 30)

    def test_failed_or_skipped_store_delays_nothing(self) -> None:
        self.adapter.submit("failed", SimpleNamespace(block_ids=[[1]]), SimpleNamespace(query=mock.Mock(side_effect=ConnectionError)))
        self.store([2])
        self.adapter.submit("request", SimpleNamespace(block_ids=[[3]]), None)
        self.assertEqual(self.start_of_step(1, 3), 0)
