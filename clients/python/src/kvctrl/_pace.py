"""Decides how long a command waits for its outcome, and when the next instance of a pattern gets its own.

A request without a response may be held up by its engine, which must delay no other, or by the cluster, which must get
no further load. Only a later request that succeeds promptly tells the two apart.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

T = TypeVar("T")

HEDGE_AFTER = 5.0  # seconds after which a replica may be frozen, so that the next one gets the request too

# So many instances get a command at the same time, apart from those whose request has been open for over SLOW seconds.
MAX_REQUESTS, SLOW = 32, 2.0
MAX_UNEXPLAINED = 128  # limits the open requests, including slow ones, after which none has succeeded promptly
FLEET_HEDGE_AFTER = 3.0


def now() -> float:
    return asyncio.get_running_loop().time()


class Pace:
    """The deadline of the commands for one engine."""

    hedge_after = HEDGE_AFTER
    # The first time limit of a round through the replicas, which doubles whenever it is reached.
    first_round = math.inf

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.was_interrupted = False  # A command was repeated, and its first attempt may have had the effect.
        self._since = now()

    def remaining(self) -> float:
        return self._since + self.deadline - now()

    def begin(self) -> None:
        """Is called before each command."""
        self._since = now()

    def renew(self) -> None:
        """Is called before a request that no replica is working on."""

    def complete(self, has_succeeded: bool) -> None:
        """Is called when a request has got its outcome."""


class Turn(Pace):
    """The pace of one instance among many. Its deadline restarts whenever the cluster completes a command for any of them,
    because those may be what uses up a rate limit."""

    hedge_after = FLEET_HEDGE_AFTER
    first_round = 2 * FLEET_HEDGE_AFTER  # Behind a load balancer, only a new request leads away from a frozen replica.

    def __init__(self, run: Run) -> None:
        super().__init__(run.deadline)
        self.sent = now()
        self._run = run

    def remaining(self) -> float:
        return self._run.completed + self.deadline - now()

    def renew(self) -> None:
        self.sent = now()

    def complete(self, has_succeeded: bool) -> None:
        self._run.completed = now()
        if has_succeeded and now() - self.sent < SLOW:
            self._run.proven = max(self._run.proven, self.sent)


class Run:
    """Runs the jobs of one command, and starts no more of them than the cluster completes."""

    def __init__(self, deadline: float) -> None:
        self.deadline = deadline
        self.completed = now()  # when a request last got its outcome
        self.proven = -math.inf  # when the latest request that has succeeded promptly was sent
        self.was_interrupted = False
        self._turns: set[Turn] = set()

    async def gather(self, jobs: Sequence[Callable[[Pace], Awaitable[T]]]) -> list[T]:
        has_ended = asyncio.Event()

        async def run(job: Callable[[Pace], Awaitable[T]], turn: Turn) -> T:
            try:
                return await job(turn)
            finally:
                self.was_interrupted |= turn.was_interrupted
                self._turns.remove(turn)
                has_ended.set()

        tasks: list[asyncio.Task[T]] = []
        try:
            for job in jobs:
                while not self._has_free_turn():
                    has_ended.clear()
                    with contextlib.suppress(asyncio.TimeoutError):
                        await asyncio.wait_for(has_ended.wait(), SLOW / 20)
                turn = Turn(self)
                self._turns.add(turn)
                tasks.append(asyncio.create_task(run(job, turn)))
            return await asyncio.gather(*tasks)
        finally:
            for task in tasks:
                task.cancel()

    def _has_free_turn(self) -> bool:
        """A job that keeps being refused keeps its turn, since its requests are recent."""
        slow = now() - SLOW
        recent = sum(turn.sent > slow for turn in self._turns)
        return recent < MAX_REQUESTS and sum(turn.sent >= self.proven for turn in self._turns) < MAX_UNEXPLAINED
