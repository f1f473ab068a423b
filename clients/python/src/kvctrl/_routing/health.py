"""Judges an engine by the outcomes of its requests. One that drains, refuses or hangs still passes its health check."""

from __future__ import annotations

import math

from .log import logger

MAX_STRIKES = 3  # different requests that fail in a row, after which an engine gets only trials
MAX_FAILURES = 1024  # that are remembered for each engine

# In seconds:
RETRY_WITHIN = 60.0  # how long after its failure a request is expected to come back
MIN_PAUSE, MAX_PAUSE = 1.0, 30.0  # between trials
MIN_SILENCE = 1.0  # A client that leaves sooner has changed its mind.


class Record:
    """One engine's recent failures. A request is known by the key of its prompt, which its retries share."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._failed_at: dict[int, float] = {}  # oldest first
        self._strikes: set[int] = set()  # the failures since the last success
        self._succeeded_at = self._failing_since = self._next_trial = -math.inf

    @property
    def has_strikes(self) -> bool:
        return bool(self._strikes)

    @property
    def is_failing(self) -> bool:
        return len(self._strikes) >= MAX_STRIKES

    def is_due_for_trial(self, now: float) -> bool:
        return now >= self._next_trial

    def failed_at(self, key: int, now: float) -> float:
        """Returns when the engine has failed this request, or minus infinity if it has not done so recently."""
        failed_at = self._failed_at.get(key, -math.inf)
        return failed_at if now - failed_at < RETRY_WITHIN else -math.inf

    def sent(self, now: float) -> None:
        if self.is_failing:
            self._next_trial = now + MAX_PAUSE  # unless the outcome is known sooner

    def succeeded(self, key: int, now: float) -> None:
        self._failed_at.pop(key, None)
        self._succeeded_at = now
        self.forgive()

    def failed(self, key: int, now: float, reason: str) -> None:
        self._remember(key, now)
        if not self.is_failing:
            self._strikes.add(key)
            self._failing_since = now
            if self.is_failing:
                logger.warning("avoiding %s, which has failed %d requests in a row: %s", self._url, MAX_STRIKES, reason)
        self._next_trial = now + min(max(now - self._failing_since, MIN_PAUSE), MAX_PAUSE)  # so the pauses double

    def abandoned(self, key: int, sent_at: float, now: float) -> None:
        """Records that a client has left before its first token. An engine that has served others meanwhile is only busy."""
        if now - max(sent_at, self._succeeded_at) >= max((now - sent_at) / 2, MIN_SILENCE):
            self.failed(key, now, f"a client gave up after {now - sent_at:.0f} s without a token")
        elif now - sent_at >= MIN_SILENCE:
            self._remember(key, now)

    def forgive(self) -> None:
        if self.is_failing:
            logger.warning("using %s again", self._url)
        self._strikes.clear()

    def _remember(self, key: int, now: float) -> None:
        self._failed_at.pop(key, None)
        self._failed_at[key] = now
        if len(self._failed_at) > MAX_FAILURES:
            del self._failed_at[next(iter(self._failed_at))]
