"""Counts reads in vLLM's /metrics.

The ranks usually run in other processes than the API server, and can be on other machines. Their events therefore travel with the
results of a step, as the statistics of a KV connector. Engines that do not read send none, and get no metrics.
"""

from __future__ import annotations

import collections
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .. import _upstream

HIT, MISS, REFUSED, TIMEOUT, FAILED = RESULTS = "hit", "miss", "refused", "timeout", "failed"
STARTED, LOOKUP_FAILED = "started", "lookup_failed"  # The first only makes the metrics appear.

BUCKETS = 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0
MAX_EVENTS = 10_000  # between two steps

Event = tuple[str, int, float]  # its kind, and the bytes and seconds of a read

_events: collections.deque[Event] = collections.deque(maxlen=MAX_EVENTS)


def record(kind: str, size: int = 0, seconds: float = 0.0) -> None:
    """Any thread may call it."""
    _events.append((kind, size, seconds))


@dataclass
class Stats:
    """Implements vLLM's KVConnectorStats."""

    events: list[Event]

    def to_dict(self) -> dict[str, list[Event]]:
        return {"events": self.events}

    def is_empty(self) -> bool:
        return not self.events

    def reset(self) -> None:
        self.events = []

    def aggregate(self, other: Stats) -> Stats:
        self.events += other.events
        return self

    def reduce(self) -> dict[str, int]:
        """Returns the summary that vLLM logs."""
        kinds = collections.Counter(kind for kind, _, _ in self.events)
        return {f"peer_reads_{result}": kinds[result] for result in RESULTS} | {"peer_read_bytes": sum(size for _, size, _ in self.events)}


def take() -> Stats | None:
    """Returns the events of this process since the last call."""
    return Stats([_events.popleft() for _ in range(len(_events))]) if _events else None


class Exporter:
    """Implements vLLM's KVConnectorPromMetrics in the API server. The names need vLLM's prefix, or a restarted logger finds them taken."""

    def __init__(self, _config: object, metric_types: Mapping[type, Any], labels: list[str], engines: Mapping[int, Sequence[object]]) -> None:
        types = {kind.__name__: implementation for kind, implementation in metric_types.items()}
        counter, histogram = types["Counter"], types["Histogram"]
        self._engines = engines
        self._reads = counter(name="vllm:kvctrl_peer_reads", documentation="Reads from peers by all ranks.", labelnames=[*labels, "result"])
        self._bytes = counter(name="vllm:kvctrl_peer_read_bytes", documentation="Bytes that were read from peers in time.", labelnames=labels)
        self._seconds = histogram(name="vllm:kvctrl_peer_read_seconds", documentation="Duration of the reads from peers that hit.",
                                  labelnames=labels, buckets=BUCKETS)
        self._lookup_failures = counter(name="vllm:kvctrl_peer_lookup_failures", documentation="Lookups of a peer that kvctrl did not answer.",
                                        labelnames=labels)

    def observe(self, data: Mapping[str, Sequence[Event]], engine_idx: int = 0) -> None:
        engine = self._engines[engine_idx]
        reads = {result: self._reads.labels(*engine, result) for result in RESULTS}
        total_bytes, durations, failures = (metric.labels(*engine) for metric in (self._bytes, self._seconds, self._lookup_failures))
        for kind, size, seconds in data["events"]:
            if kind in reads:
                reads[kind].inc()
            if kind == HIT:
                total_bytes.inc(size)
                durations.observe(seconds)
            elif kind == LOOKUP_FAILED:
                failures.inc()


def attach(connector: Any) -> None:
    """Gives a connector class vLLM's three methods for statistics. The API server needs them too, although it creates no connector."""
    connector.get_kv_connector_stats = staticmethod(take)
    connector.build_kv_connector_stats = staticmethod(lambda data=None: Stats(list(data["events"]) if data else []))
    connector.build_prom_metrics = staticmethod(lambda *args: _create_exporter(connector, *args))


def _create_exporter(connector: type, *args: Any) -> Exporter:
    # MultiConnector looks up the class behind each of its statistics by name, and fails on one that was loaded by its module path.
    factory = _upstream.get("KVConnectorFactory")
    if connector.__name__ not in factory._registry:
        factory.register_connector(connector.__name__, connector.__module__, connector.__name__)
    return Exporter(*args)
