"""Follows a request on one engine. Nothing else changes an engine's load, adds to its history, or judges its requests."""

from __future__ import annotations

import asyncio
from enum import Enum, auto

from .engine import Engine
from .prompt import Prompt


class Phase(Enum):
    WAITING = auto()  # for the first token
    RUNNING = auto()
    ENDED = auto()


class Attempt:
    """Begins when the engine is chosen. Only the first outcome counts, so it is always safe to report another.

    can_fail_over: the router would send the request to another engine if this one failed it
    """

    def __init__(self, engine: Engine, prompt: Prompt, work: int, can_fail_over: bool) -> None:
        self.engine = engine
        self.can_fail_over = can_fail_over
        self.phase = Phase.WAITING
        self._prompt = prompt
        self._work = work
        self._now = asyncio.get_running_loop().time
        self._sent_at = self._now()
        engine.load.enqueue(work)
        engine.history.expect(prompt.blocks)

    def accepted(self) -> None:
        """Reports the first output token."""
        if self._stop_waiting():
            self.phase = Phase.RUNNING
            self.engine.load.running += 1
            self.engine.history.add([*self._prompt.blocks, self._prompt.key], self._now())
            self.engine.record.served(self._sent_at, self._now())

    async def has_crashed_engine(self) -> bool:
        """Ends an attempt that has failed, and reports whether it may have crashed its engine. A draining engine exits anyway."""
        self.end()
        if await self.engine.is_alive():
            self.engine.record.refused(self._now())
            return False
        return not self.engine.record.is_draining(self._now())

    def abandoned(self) -> None:
        """Reports that the client has left."""
        if self._stop_waiting():
            self.engine.record.abandoned(self._prompt.key, self._sent_at, self._now())

    def end(self) -> None:
        """Reports the end of the response. Without another outcome, as after an error, it says nothing about the engine."""
        self._stop_waiting()
        if self.phase is Phase.RUNNING:
            self.engine.load.running -= 1
        self.phase = Phase.ENDED

    def _stop_waiting(self) -> bool:
        if self.phase is not Phase.WAITING:
            return False
        self.phase = Phase.ENDED
        self.engine.load.dequeue(self._work)
        self.engine.history.withdraw(self._prompt.blocks)
        return True
