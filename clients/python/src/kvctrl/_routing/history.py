"""Remembers which prompts the router has sent to an engine."""

from __future__ import annotations

import bisect
from typing import NamedTuple

GENERATION_BLOCKS = 8192  # about two million tokens
HALF_LIFE = 600.0  # seconds


class Memory(NamedTuple):
    """The number of a prompt's blocks that an engine was sent, and how many seconds ago it was last sent all of them."""

    blocks: int = 0
    age: float = 0.0

    @property
    def confidence(self) -> float:
        """Estimates the chance that the engine still has the blocks. It never reaches 0, because an idle engine evicts nothing."""
        return HALF_LIFE / (HALF_LIFE + self.age)


class History:
    """The block hashes of one engine's recent prompts, with their times. When a generation is full, the one before it is dropped."""

    def __init__(self) -> None:
        self._current: dict[int, float] = {}
        self._previous: dict[int, float] = {}

    def add(self, blocks: list[int], now: float) -> None:
        if len(self._current) >= GENERATION_BLOCKS:
            self._previous, self._current = self._current, {}
        self._current.update(dict.fromkeys(blocks, now))

    def recall(self, blocks: list[int], now: float) -> Memory:
        if not blocks or self._is_unknown(blocks[0]):
            return Memory()
        known = bisect.bisect(blocks, False, key=self._is_unknown)  # A prompt is added whole, so the known blocks come first.
        last = blocks[known - 1]
        return Memory(known, now - (self._current[last] if last in self._current else self._previous[last]))

    def forget(self, blocks: list[int]) -> None:
        """Forgets a prompt, and so every prompt that begins with the same block."""
        for block in blocks:
            self._current.pop(block, None)
            self._previous.pop(block, None)

    def clear(self) -> None:
        self._current, self._previous = {}, {}

    def _is_unknown(self, block: int) -> bool:
        return block not in self._current and block not in self._previous
