"""Detects the faults that an engine's health check does not show. An engine that hangs or drains still passes that check."""

from __future__ import annotations

import math

from .log import logger

# A strike is a request whose client gave up before the first token. Once an engine has this many strikes in a row, with
# different prompts, it is paused, and every further strike pauses it again.
MAX_STRIKES = 3
# A refusal is a server error. After this many in a row, the engine is taken to be draining.
MAX_REFUSALS = 3

# In seconds:
PAUSE = 3.0  # It outlasts the backoff before a client's retry.
MAX_DRAIN_GAP = 60.0  # After this long without a refusal, the earlier ones no longer count.
MIN_SILENCE = 1.0  # A client that leaves sooner has only changed its mind, so its request is no strike.


class Record:
    """The strikes and refusals of an engine since it last served a request."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._strikes: set[int] = set()  # the keys of the prompts, so that the retries of a request count once
        self._refusals = 0
        self._served_at = -math.inf
        self._refusing_since = -math.inf  # the time of the first refusal that still counts
        self._refused_at = -math.inf  # the time of the latest refusal
        self.paused_until = -math.inf

    def is_draining(self, now: float) -> bool:
        return self._refusals >= MAX_REFUSALS and now - self._refused_at <= MAX_DRAIN_GAP

    def served(self, sent_at: float, now: float) -> None:
        self._served_at = now
        self._strikes.clear()
        if sent_at > self._refusing_since:  # A draining engine still serves the requests that it had.
            self._refusals = 0

    def refused(self, now: float) -> None:
        if not self._refusals or now - self._refused_at > MAX_DRAIN_GAP:
            self._refusals = 0
            self._refusing_since = now
        self._refusals += 1
        self._refused_at = now

    def abandoned(self, key: int, sent_at: float, now: float) -> None:
        """Records that a client has left before its first token. An engine that has served others meanwhile is only busy."""
        # It is a strike only if the engine served nothing during the second half of the wait, and for at least MIN_SILENCE.
        waited = now - sent_at
        silence = now - max(sent_at, self._served_at)
        if silence < max(waited / 2, MIN_SILENCE):
            return
        if len(self._strikes) < MAX_STRIKES:
            self._strikes.add(key)
            if len(self._strikes) < MAX_STRIKES:
                return
            logger.warning("pausing %s, because the clients of %d requests in a row gave up without a token", self._url, MAX_STRIKES)
        self.paused_until = now + PAUSE
