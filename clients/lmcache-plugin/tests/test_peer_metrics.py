"""Tests the way of a rank's events to the API server's metrics."""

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
        _metrics.take()
        self.values: dict[tuple[str, ...], float] = collections.defaultdict(float)
        self.connector = cast(Any, type("Connector", (), {}))
        module: Any = SimpleNamespace(Connector=self.connector)
        _metrics.attach("Connector", module)
        self.factory = mock.Mock(_registry={})
        types = {type(name, (), {}): self.metric for name in ("Gauge", "Counter", "Histogram")}
        with mock.patch.dict(sys.modules, {"vllm.distributed.kv_transfer.kv_connector.factory": SimpleNamespace(KVConnectorFactory=self.factory)}):
            self.exporter = self.connector.build_prom_metrics(None, types, ["engine"], {0: ["0"], 1: ["1"]})

    def metric(self, name: str, **_: object) -> object:
        def labels(*values: str) -> object:
            series = name.removeprefix("vllm:kvctrl_peer_"), *values
            self.values[series] += 0

            def add(amount: float = 1) -> None:
                self.values[series] += amount

            return SimpleNamespace(inc=add, observe=add)

        return SimpleNamespace(labels=labels)

    def step(self, *events: _metrics.Event) -> Any:
        """Returns a rank's statistics as the scheduler receives them."""
        for event in events:
            _metrics.record(*event)
        return pickle.loads(pickle.dumps(self.connector().get_kv_connector_stats()))

    def test_sums_the_ranks_of_an_engine(self) -> None:
        stats = self.step(("hit", 100, 0.5), ("refused", 0, 9)).aggregate(self.step(("hit", 50, 0.25), ("lookup_failed", 0, 0)))
        data = json.loads(json.dumps(stats.to_dict()))
        self.exporter.observe(data, 1)
        self.assertEqual({series: value for series, value in self.values.items() if value}, {
            ("reads", "1", "hit"): 2, ("reads", "1", "refused"): 1, ("read_bytes", "1"): 150, ("read_seconds", "1"): 0.75,
            ("lookup_failures", "1"): 1})
        self.assertEqual(self.connector.build_kv_connector_stats(data=data).reduce()["peer_read_bytes"], 150)

    def test_only_an_engine_that_reads_has_series(self) -> None:
        self.assertEqual((self.step(), self.values), (None, {}))
        self.exporter.observe(self.step((_metrics.STARTED, 0, 0)).to_dict())
        self.assertEqual(list(self.values.values()), [0] * (len(_metrics.RESULTS) + 3))

    def test_multi_connector_can_find_the_class(self) -> None:
        self.factory.register_connector.assert_called_once_with("Connector", __name__, "Connector")


if __name__ == "__main__":
    unittest.main()
