"""Remembers which prompts an engine has accepted from this router, and which are waiting there."""

from __future__ import annotations

import bisect
import math
from collections import Counter

GENERATION_BLOCKS = 8192  # about two million tokens
HALF_LIFE = 600.0  # seconds


class History:
    """The block hashes of one engine's recent prompts, with their times. When a generation is full, the one before it is dropped.

    A prompt is added whole, so no block is younger than the one before it. An unknown block is infinitely old.
    """

    def __init__(self) -> None:
        self._current: dict[int, float] = {}
        self._previous: dict[int, float] = {}
        self._expected: Counter[int] = Counter()  # for each block, the number of waiting prompts that contain it
        self._waiting = 0  # the prompts that have been expected and not yet withdrawn

    def expect(self, blocks: list[int]) -> None:
        """Counts a prompt as cached until it is withdrawn. The engine will compute it before any request that is sent later."""
        self._expected.update(blocks)
        self._waiting += 1

    def withdraw(self, blocks: list[int]) -> None:
        self._waiting -= 1
        if not self._waiting:  # the usual case
            self._expected.clear()
            return
        for block in blocks:
            others = self._expected.pop(block) - 1
            if others:
                self._expected[block] = others

    def add(self, blocks: list[int], now: float) -> None:
        if len(self._current) >= GENERATION_BLOCKS:
            self._previous = self._current
            self._current = {}
        self._current.update(dict.fromkeys(blocks, now))

    def age(self, block: int, now: float) -> float:
        if block in self._expected:
            return 0.0
        previous_time = self._previous.get(block, -math.inf)
        return now - self._current.get(block, previous_time)

    def known(self, blocks: list[int]) -> int:
        """Returns how many of a prompt's first blocks are remembered."""
        if not blocks or self._is_unknown(blocks[0]):
            return 0
        return bisect.bisect(blocks, False, key=self._is_unknown)  # the position of the first unknown block

    def likely(self, blocks: list[int], start: float, now: float) -> float:
        """Returns how many of a prompt's blocks from start on the engine is likely to have. start can lie within a block.

        Each block is weighted by its own age, so a longer match never counts for less. The weight never reaches zero,
        because an idle engine evicts nothing.
        """
        total = 0.0
        known = self.known(blocks)
        while start < known:  # Each iteration adds a run of blocks of the same age.
            age = self.age(blocks[int(start)], now)
            end = bisect.bisect(blocks, age, int(start) + 1, known, key=lambda block: self.age(block, now))
            total += (end - start) * HALF_LIFE / (HALF_LIFE + age)
            start = end
        return total

    def forget(self, blocks: list[int]) -> None:
        """Forgets a prompt, and so every prompt that begins with the same block."""
        for block in blocks:
            self._current.pop(block, None)
            self._previous.pop(block, None)

    def clear(self) -> None:
        self._current = {}
        self._previous = {}

    def _is_unknown(self, block: int) -> bool:
        return block not in self._current and block not in self._previous and block not in self._expected
