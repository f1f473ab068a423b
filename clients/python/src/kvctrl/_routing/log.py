"""Warnings that would otherwise be repeated for every request."""

import logging
import math
import time

INTERVAL = 60.0  # seconds

logger = logging.getLogger("kvctrl")


class Warnings:
    """Logs each kind of warning at most once per INTERVAL."""

    def __init__(self) -> None:
        self._logged_at: dict[str, float] = {}

    def log(self, message: str, *arguments: object) -> None:
        now = time.monotonic()
        if now - self._logged_at.get(message, -math.inf) >= INTERVAL:
            self._logged_at[message] = now
            logger.warning(message, *arguments)
