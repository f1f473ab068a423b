"""The bookkeeping of failed loads, by scheduler step.

vLLM learns of a failed load only after it has run that step, and scheduled the next ones. Until then, any request can
compute from the invalid blocks through the prefix cache, and any rank can receive the results from another.
"""

from collections import deque
from collections.abc import Collection

from ._lmcache import Store


class Failures:
    """The latest step in which a load has failed, on any rank.

    The ranks share it through a store, which needs no collective operation, and so also works for pipeline stages. A rank
    records its failure before it runs the model, so any rank with data that was computed from it also sees the record.
    """

    def __init__(self, steps_in_flight: int, store: Store | None, key: str) -> None:
        self._steps_in_flight, self._store, self._key = steps_in_flight, store, key
        self._latest = -steps_in_flight
        if store is not None:
            store.compare_set(key, "", str(self._latest))

    def record(self, step: int) -> None:
        if self._store is None:
            self._latest = step
            return
        while (latest := int(self._store.get(self._key))) < step:  # An earlier pipeline stage may be ahead.
            self._store.compare_set(self._key, str(latest), str(step))

    def may_affect(self, step: int) -> bool:
        """Reports whether a step's results are in doubt. They must have been computed already."""
        latest = self._latest if self._store is None else int(self._store.get(self._key))
        return step < latest + self._steps_in_flight


class Schedule:
    """The blocks of the requests in the latest steps. vLLM forgets them when it preempts or aborts a request."""

    def __init__(self, steps_in_flight: int) -> None:
        self._steps: deque[dict[str, list[int]]] = deque(maxlen=steps_in_flight)
        self._count = 0

    def add(self, blocks: dict[str, list[int]]) -> int:
        """Returns the number of the new step."""
        self._steps.append(blocks)
        self._count += 1
        return self._count

    def dependents(self, invalid: Collection[int]) -> tuple[set[str], set[int]]:
        """Returns the requests that have used invalid blocks, and their blocks from the first invalid one on."""
        requests, spoiled = set(), set()
        for step in self._steps:
            for request, blocks in step.items():
                if (first := next((i for i, block in enumerate(blocks) if block in invalid), None)) is not None:
                    requests.add(request)
                    spoiled.update(blocks[first:])
        return requests, spoiled
