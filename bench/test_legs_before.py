"""Tests the comparison with an older build, without starting a process."""

import contextlib
import itertools
import os
import random
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "interop"))

import legs_before
from legs import Leg


class FakeSystem:
    """Reports a fixed CPU time for each kind of load, times the next of the machine's slowdowns."""

    def __init__(self, events_us, lookup_us, slowdowns):
        self.cpu_us = {"events": events_us, "lookup": lookup_us}
        self.slowdowns, self.commands = slowdowns, []

    def load(self, kind, **flags):
        result = {"controller_cpu_us": self.cpu_us[kind] * next(self.slowdowns)}
        self.commands.append(kind)
        return [result] if kind == "lookup" else result


def compare(events_us, lookup_us, noise):
    """Compares with a build that takes 100 us, on a machine that gets 1% slower with each run."""
    rng = random.Random(1)
    slowdowns = (1.01 ** run * rng.lognormvariate(0, noise) for run in itertools.count())
    systems = FakeSystem(events_us, lookup_us, slowdowns), FakeSystem(100, 100, slowdowns)
    rows = legs_before.compare(Leg(None, 1), legs_before.CONTROLLER_LOADS, lambda: contextlib.nullcontext(systems))
    return [row.reached for row in rows], len(systems[0].commands)


class CompareTest(unittest.TestCase):
    def test_tells_equal_from_slower_despite_drift_and_noise(self):
        self.assertEqual(compare(100, 110, noise=0.04)[0], [True, False])

    def test_stops_early_on_a_quiet_machine(self):
        self.assertEqual(compare(104, 106, noise=0), ([True, False], 2 * legs_before.MIN_ROUNDS * legs_before.PAIRS_PER_ROUND))

    def test_leaves_a_close_result_undecided_on_a_noisy_machine(self):
        self.assertEqual(compare(105, 105, noise=0.5), ([None, None], 2 * legs_before.MAX_ROUNDS * legs_before.PAIRS_PER_ROUND))
