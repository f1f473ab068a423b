"""Tests the comparison with an older build, without starting a process."""

import os
import sys
import unittest

sys.path.insert(0, os.path.join(os.path.dirname(os.path.dirname(os.path.abspath(__file__))), "interop"))

import legs_before
from legs import Leg


class FakeSystem:
    """Reports a fixed CPU time for each kind of load, except for a slow first run."""

    def __init__(self, events_us, lookup_us):
        self.cpu_us = {"events": events_us, "lookup": lookup_us}
        self.commands = []

    def load(self, kind, **flags):
        result = {"controller_cpu_us": self.cpu_us[kind] * (1 if self.commands else 3)}
        self.commands.append(kind)
        return [result] if kind == "lookup" else result


class CompareTest(unittest.TestCase):
    def test_fastest_run_must_be_within_five_percent(self):
        rows = legs_before.compare(Leg(None, 1), legs_before.CONTROLLER_LOADS, FakeSystem(104, 106), FakeSystem(100, 100))
        self.assertEqual([(row.ours, row.lmcache, row.reached) for row in rows], [(104, 100, True), (106, 100, False)])
