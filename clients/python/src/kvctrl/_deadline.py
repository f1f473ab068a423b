"""A time limit that blames a server only for its own delay."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection
from typing import TypeVar

T = TypeVar("T")

# In seconds:
GRACE = 5.0  # the most by which a late event loop extends a deadline
LATE = 0.002  # A timer that is later than this shows that the loop has a backlog, which may contain the response.
LONGEST_STEP = 0.05


class Deadline:
    """Waits in short steps, and counts only those that end on time."""

    def __init__(self, seconds: float, grace: float = GRACE) -> None:
        self._now = asyncio.get_running_loop().time
        self._left = seconds
        self._end = self._now() + seconds + grace
        self._step = min(seconds / 4, LONGEST_STEP) if grace else math.inf

    @property
    def has_passed(self) -> bool:
        return self._left <= 0 or self._now() >= self._end

    async def wait(self, tasks: Collection[asyncio.Task[T]], at_most: float = math.inf) -> set[asyncio.Task[T]]:
        """Returns the first tasks that finish, or none if the deadline passes or at_most seconds have been counted."""
        while True:
            began = self._now()
            step = max(0.0, min(self._step, self._left, self._end - began, at_most))
            done, _ = await asyncio.wait(tasks, timeout=step, return_when=asyncio.FIRST_COMPLETED)
            elapsed = self._now() - began
            if elapsed <= step + LATE:
                counted = elapsed if done else step
                self._left -= counted
                at_most -= counted
            if done or at_most <= 0 or self.has_passed:
                return done
