"""Tests how the events of a rank's peer reads reach the API server's metrics."""

import collections
import json
import pickle
import sys
import unittest
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from kvctrl_lmcache._peers import _metrics


class MetricsTest(unittest.TestCase):
    def setUp(self) -> None:
        _metrics.take()  # Discard the events of earlier tests.
        # The value of each series, by its short name and its labels, of which the first is the engine's number.
        self.values: dict[tuple[str, ...], float] = collections.defaultdict(float)
        self.connector = cast(Any, type("Connector", (), {}))
        _metrics.attach(self.connector)

        self.factory = mock.Mock(_registry={})
        factory_module = SimpleNamespace(KVConnectorFactory=self.factory)
        metric_types = {type(name, (), {}): self.metric for name in ("Gauge", "Counter", "Histogram")}
        labels_by_engine = {0: ["0"], 1: ["1"]}
        with mock.patch.dict(sys.modules, {"vllm.distributed.kv_transfer.kv_connector.factory": factory_module}):
            self.exporter = self.connector.build_prom_metrics(None, metric_types, ["engine"], labels_by_engine)

    def metric(self, name: str, **_: object) -> object:
        """Returns a fake Prometheus metric, which adds all its increments and observations to self.values."""
        def labels(*values: str) -> object:
            series = name.removeprefix("vllm:kvctrl_peer_"), *values
            self.values.setdefault(series, 0)

            def add(amount: float = 1) -> None:
                self.values[series] += amount

            return SimpleNamespace(inc=add, observe=add)

        return SimpleNamespace(labels=labels)

    def step(self, *events: _metrics.Event) -> Any:
        """Records events on a rank, and returns its statistics as the scheduler receives them.

        An event consists of an outcome, bytes and seconds.
        """
        for event in events:
            _metrics.record(*event)
        return pickle.loads(pickle.dumps(self.connector().get_kv_connector_stats()))

    def test_sums_the_ranks_of_an_engine(self) -> None:
        first_rank = self.step(("hit", 100, 0.5), ("refused", 0, 9))
        second_rank = self.step(("hit", 50, 0.25), ("lookup_failed", 0, 0))
        stats = first_rank.aggregate(second_rank)
        data = json.loads(json.dumps(stats.to_dict()))
        self.exporter.observe(data, 1)
        nonzero = {series: value for series, value in self.values.items() if value}
        self.assertEqual(nonzero, {
            ("reads", "1", "hit"): 2,
            ("reads", "1", "refused"): 1,
            ("read_bytes", "1"): 150,
            ("read_seconds", "1"): 0.75,  # Only hits count.
            ("lookup_failures", "1"): 1,
        })
        self.assertEqual(self.connector.build_kv_connector_stats(data=data).reduce()["peer_read_bytes"], 150)

    def test_only_an_engine_that_reads_has_series(self) -> None:
        self.assertIsNone(self.step())
        self.assertEqual(self.values, {})
        self.exporter.observe(self.step((_metrics.STARTED, 0, 0)).to_dict())
        # There is a series for each outcome of a read, and for read_bytes, read_seconds and lookup_failures.
        self.assertEqual(list(self.values.values()), [0] * (len(_metrics.RESULTS) + 3))

    def test_multi_connector_can_find_the_class(self) -> None:
        self.factory.register_connector.assert_called_once_with("Connector", __name__, "Connector")


if __name__ == "__main__":
    unittest.main()
