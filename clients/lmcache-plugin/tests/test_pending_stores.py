"""Tests which steps wait for the MP server's stores, and for how long. The clock advances only while a rank sleeps."""

import math
import pickle
import threading
import unittest
from types import SimpleNamespace
from unittest import mock

from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._mp import _pending_stores


class Clock:
    now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += 0.25


class Pool:
    def _allocate(self, *blocks: int) -> list[SimpleNamespace]:
        return [SimpleNamespace(block_id=block) for block in blocks]

    allocate = wrap(_allocate, _pending_stores.get_new_blocks)


class Adapter:
    """Like LMCache's, it remembers only the last store of a request."""

    def __init__(self, clock: Clock) -> None:
        self._health_event = threading.Event()
        self.store_futures: dict[str, object] = {}
        self.clock, self.heartbeat_fails_at = clock, math.inf

    @property
    def is_healthy(self) -> bool:
        return self.clock.now < self.heartbeat_fails_at

    def _submit(self, request: str, op: object, future: object) -> None:
        if future:
            self.store_futures[request] = future

    submit = wrap(_submit, _pending_stores.submit_store_request)


class StoresTest(unittest.TestCase):
    def setUp(self) -> None:
        self.clock, self.pool = Clock(), Pool()
        self.adapter = Adapter(self.clock)
        patch = mock.patch.multiple(_pending_stores, time=self.clock, _stores=[])
        patch.start()
        self.addCleanup(patch.stop)

    def store(self, *groups: list[int], ends_at: float = math.inf) -> None:
        """Submits a store that reads these groups of GPU blocks until the time ends_at."""
        self.adapter.submit("request", SimpleNamespace(block_ids=groups), SimpleNamespace(query=lambda: self.clock.now >= ends_at))

    def schedule(self, *blocks: int) -> object:
        """Allocates the blocks, and returns the step's metadata as a worker receives it from the scheduler."""
        for block in blocks:
            self.pool.allocate(block)
        build = wrap(lambda *_: SimpleNamespace(), _pending_stores.build_connector_meta)
        return pickle.loads(pickle.dumps(build(SimpleNamespace(_gpu_block_pool=self.pool), None)))

    def start_of_step(self, *blocks: int) -> float:
        """Runs a step that has allocated these blocks, and returns the time at which it may write to them."""
        times = []
        wrap(lambda *_: times.append(self.clock.now), _pending_stores.handle_preemptions)(None, self.schedule(*blocks))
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
        self.assertEqual(_pending_stores._stores, [])

    def test_store_of_a_block_does_not_delay_the_steps_after_its_allocation(self) -> None:
        self.start_of_step(1)
        self.store([1])
        self.assertEqual(self.start_of_step(), 0)

    def test_v2_runner_waits_before_it_zeroes_blocks(self) -> None:
        self.store([1], ends_at=2)
        self.store([2], ends_at=3)
        times = []
        update = wrap(lambda *_: times.append(self.clock.now), _pending_stores.update_requests)
        for metadata in None, self.schedule(1), SimpleNamespace(metadata=(object(), self.schedule(2))):  # The last is MultiConnector's.
            update(None, SimpleNamespace(kv_connector_metadata=metadata))
        self.assertEqual(times, [0, 2, 3])

    def test_failed_heartbeat_ends_the_wait(self) -> None:
        self.store([1])
        self.store([2])
        self.adapter.heartbeat_fails_at = 20
        self.assertEqual(self.start_of_step(1, 2), 20)

    def test_lost_stores_delay_the_engine_once(self) -> None:
        for block in 1, 2, 3:
            self.store([block])
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.assertEqual([self.start_of_step(1, 2), self.start_of_step(3)], [_pending_stores.STORE_TIMEOUT_SECONDS] * 2)
        self.assertEqual(_pending_stores._stores, [])

    def test_failed_or_skipped_store_delays_nothing(self) -> None:
        self.adapter.submit("failed", SimpleNamespace(block_ids=[[1]]), SimpleNamespace(query=mock.Mock(side_effect=ConnectionError)))
        self.store([2])
        self.adapter.submit("request", SimpleNamespace(block_ids=[[3]]), None)
        self.assertEqual(self.start_of_step(1, 3), 0)
