"""Tests for which connectors enable_kv_events stays on."""

import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._worker import _kv_events

Base = type(_kv_events.BASE_CLASS, (), {_kv_events.COLLECTOR: lambda _: None})
Publisher = type("Publisher", (Base,), {_kv_events.COLLECTOR: lambda _: []})


class KVEventsTest(unittest.TestCase):
    def test_are_turned_off_if_nothing_collects_them(self) -> None:
        config: Any = SimpleNamespace(enable_kv_events=True)
        with self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
            _kv_events.disable_if_unpublished(config, mock.Mock(_parent=type("Dynamic", (Base,), {})()))
        self.assertFalse(config.enable_kv_events)
        self.assertIn("Dynamic never publishes", logs.output[0])

    def test_stay_on_for_a_publisher_and_its_subclasses(self) -> None:
        config: Any = SimpleNamespace(enable_kv_events=True)
        for connector in Publisher, type("Subclass", (Publisher,), {}):
            _kv_events.disable_if_unpublished(config, mock.Mock(_parent=connector()))
            self.assertTrue(config.enable_kv_events)
