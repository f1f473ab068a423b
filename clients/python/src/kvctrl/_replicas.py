"""Decides which replicas to ask, and in which order."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

FIRST_REST, LONGEST_REST = 0.1, 5.0  # the first and the longest backoff, in seconds


class Replica:
    """A replica and its backoff. It is well until a request fails. It then rests, twice as long after each further failure."""

    def __init__(self, url: str, clock: Callable[[], float]) -> None:
        self.url = url
        self._clock = clock
        self._failures = 0
        self.rests_until = 0.0

    @property
    def well(self) -> bool:
        return self._failures == 0

    @property
    def rested(self) -> bool:
        return self._clock() >= self.rests_until

    def succeeded(self) -> None:
        self._failures = 0

    def failed(self) -> None:
        """Starts the next rest. A failure during a rest is ignored, so that concurrent requests count only once."""
        if self.well or self.rested:
            self.rests_until = self._clock() + min(FIRST_REST * 2**self._failures, LONGEST_REST)
            self._failures = min(self._failures + 1, 10)


class Replicas:
    """All replicas, in the order in which the user prefers them."""

    def __init__(self, urls: Iterable[str], clock: Callable[[], float] = time.monotonic) -> None:
        self._all = [Replica(url, clock) for url in urls]

    def order(self) -> list[Replica]:
        """Returns the healthy replicas, followed by the failed ones in the order in which their rests end."""
        return sorted(self._all, key=lambda r: 0.0 if r.well else r.rests_until)

    def on_trial(self) -> Replica | None:
        """Returns a failed replica whose rest has ended, to be probed in parallel with a request to a healthy one.

        It starts another rest at once, so that no other request probes it too.
        """
        if any(r.well for r in self._all):
            for replica in self._all:
                if not replica.well and replica.rested:
                    replica.failed()
                    return replica
        return None
