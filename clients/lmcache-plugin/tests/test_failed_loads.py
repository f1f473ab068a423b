"""Tests which steps, requests and blocks a failed load puts in doubt."""

import unittest

from kvctrl_lmcache._failed_loads import Failures, Schedule


class Store:
    def __init__(self) -> None:
        self._values: dict[str, str] = {}

    def get(self, key: str) -> bytes:
        return self._values[key].encode()

    def compare_set(self, key: str, expected: str, desired: str) -> bytes:
        if self._values.get(key, "") == expected:
            self._values[key] = desired
        return self.get(key)


class FailuresTest(unittest.TestCase):
    def test_failure_affects_the_steps_that_are_already_scheduled(self) -> None:
        for steps_in_flight, want in (1, [5]), (2, [5, 6]), (3, [5, 6, 7]):
            for store in None, Store():
                with self.subTest(steps_in_flight=steps_in_flight, store=store):
                    failures = Failures(steps_in_flight, store, "key")
                    self.assertFalse(failures.may_affect(1))
                    failures.record(5)
                    self.assertEqual([step for step in range(5, 10) if failures.may_affect(step)], want)

    def test_ranks_share_the_latest_failure(self) -> None:
        store = Store()
        first_stage = Failures(2, store, "key")
        first_stage.record(6)
        second_stage = Failures(2, store, "key")
        second_stage.record(5)
        self.assertEqual([(rank.may_affect(7), rank.may_affect(8)) for rank in (first_stage, second_stage)], 2 * [(True, False)])


class ScheduleTest(unittest.TestCase):
    def test_finds_everything_that_follows_an_invalid_block(self) -> None:
        schedule = Schedule(2)
        steps = [{"earlier": [2, 9]}, {"aborted": [1, 2, 3], "other": [1, 4]}, {"sharing": [1, 2, 5], "other": [1, 4]}]
        self.assertEqual([schedule.add(blocks) for blocks in steps], [1, 2, 3])
        self.assertEqual(schedule.dependents({2}), ({"aborted", "sharing"}, {2, 3, 5}))
