"""Tests which commands a worker accepts."""

import asyncio
import unittest
from types import SimpleNamespace
from typing import cast

from kvctrl_lmcache._lmcache import Worker
from kvctrl_lmcache._worker import _fence


class FenceTest(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 100.0
        self.loop = asyncio.new_event_loop()
        self.addCleanup(self.loop.close)
        self.loop.time = lambda: self.now  # type: ignore[method-assign]
        self.fence = _fence.Fence(cast(Worker, SimpleNamespace(lmcache_instance_id="a", worker_id=1, loop=self.loop)))

    def advance(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now += 1
            self.loop.run_until_complete(asyncio.sleep(0))

    def accepts(self, term: int, instance: str = "a", worker: int = 1, seconds: int = 0) -> bool:
        """Offers a command that runs for some seconds if it is accepted."""
        try:
            self.fence.admit(_fence.Fields(instance, worker, term))
        except _fence.RejectionError:
            return False
        else:
            self.advance(seconds)
            return True
        finally:
            self.fence.finish()

    def test_rejects_the_commands_of_other_workers(self) -> None:
        self.assertFalse(self.accepts(9, instance="b"))
        self.assertFalse(self.accepts(9, worker=0))
        self.assertFalse(self.accepts(0, instance="b"))
        self.assertTrue(self.accepts(1))  # Their term does not count.

    def test_rejects_a_lower_term(self) -> None:
        self.assertEqual([self.accepts(term) for term in (2, 2, 1, 3, 2)], [True, True, False, True, False])

    def test_accepts_requests_without_a_term_or_a_name(self) -> None:
        self.assertTrue(self.accepts(2))
        self.assertTrue(self.accepts(0))
        self.assertTrue(self.accepts(0, instance="", worker=0))
        self.assertFalse(self.accepts(1))

    def test_only_an_accepted_term_is_remembered_for_longer(self) -> None:
        self.accepts(5)
        self.advance(10)
        self.accepts(5)
        self.advance(_fence.TERM_SECONDS - 1)
        self.assertFalse(self.accepts(1))
        self.assertTrue(self.accepts(0))
        self.advance(1)
        self.assertEqual([self.accepts(term) for term in (2, 1)], [True, False])

    def test_rejects_a_lower_term_that_has_waited_behind_a_long_command(self) -> None:
        self.accepts(2, seconds=60)
        self.assertFalse(self.accepts(1))

    def test_rejects_a_lower_term_that_has_waited_while_the_engine_was_frozen(self) -> None:
        self.accepts(2)
        self.now += 60
        self.advance(1)
        self.assertFalse(self.accepts(1))
