"""Chooses some of the chunks that an engine computes, so that kvctrl can tell whether another engine had them.

pluginwire.SampledChunk in kvctrl describes the format.
"""

import math
import random
import time
from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

# All chunks are chosen until there have been CHUNKS in about PERIOD_SECONDS. A busier engine sends that many.
CHUNKS, PERIOD_SECONDS = 300, 300.0
MAX_WAITING = 1024  # pluginwire.MaxSampledChunks
MAX_WAIT_SECONDS = 10.0  # Another engine may have got the chunk since.


class Computed(NamedTuple):
    key: int  # from 0 to 2**64 - 1
    tokens: int
    is_lost: bool


class Sample:
    """Its owner serializes the calls."""

    def __init__(self) -> None:
        self._random = random.Random()  # vLLM seeds the module.
        self._recent, self._counted_at = 0.0, time.monotonic()  # the number of computed chunks, which decays
        self._waiting: deque[tuple[float, str]] = deque(maxlen=MAX_WAITING)

    def add(self, chunks: Iterable[Computed]) -> None:
        """Takes the chunks of one request. It chooses them at even distances, and each stands for those in between."""
        now = time.monotonic()
        self._recent *= math.exp((self._counted_at - now) / PERIOD_SECONDS)
        self._counted_at, position = now, self._random.random()
        for chunk in chunks:
            self._recent += 1
            chance = min(CHUNKS / self._recent, 1.0)
            position += chance
            if position >= 1:
                position -= 1
                self._waiting.append((now, f"{chunk.key:016x}{round(chunk.tokens / chance):08x}{chunk.is_lost:02x}"))

    def take(self) -> str:
        """Returns the chunks that were chosen since the last call."""
        oldest = time.monotonic() - MAX_WAIT_SECONDS
        text = "".join(entry for added, entry in self._waiting if added >= oldest)
        self._waiting.clear()
        return text
