"""Adds the wrapper's counters to the router's /metrics."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any


@dataclass
class Counts:
    """The requests by what was known about the caches, and by the result of their lookup."""

    requests: dict[str, int] = field(default_factory=lambda: dict.fromkeys(("index", "history", "none"), 0))
    lookups: dict[str, int] = field(default_factory=lambda: dict.fromkeys(("ok", "skipped", "no_tokens", "failed", "rejected", "unmatched"), 0))


class Collector:
    """A Prometheus collector. It takes a function, because the router replaces its routing logic when it is reconfigured."""

    def __init__(self, counts: Callable[[], Counts]) -> None:
        self._counts = counts

    def describe(self) -> list[Any]:
        return []  # keeps the registry from collecting before the router has started

    def collect(self) -> Iterator[Any]:
        from prometheus_client.core import CounterMetricFamily  # comes with the router

        counts = self._counts()
        for name, label, values, description in (
            ("kvctrl_router_requests_total", "source", counts.requests, "Routed requests, by the source of their cache information."),
            ("kvctrl_router_lookups_total", "result", counts.lookups, "Routed requests, by the result of their lookup in kvctrl."),
        ):
            family = CounterMetricFamily(name, description, labels=[label])
            for value, count in values.items():
                family.add_metric([value], count)
            yield family
