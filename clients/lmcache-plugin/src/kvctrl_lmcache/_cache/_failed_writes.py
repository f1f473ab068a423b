"""Counts the writes to a disk that have failed in a row, for the log and for kvctrl."""

import logging
import threading
import time

LOG_SECONDS = 600.0  # between two lines, if the failures come and go
MAX_ERROR_LENGTH = 200

_logger = logging.getLogger(__package__)


class FailedWrites:
    """Any thread may call its methods."""

    def __init__(self, root: str) -> None:
        self._root = root
        self._lock = threading.Lock()
        self._count, self._error = 0, ""
        self._first = self._last = 0.0
        self._logged = -LOG_SECONDS
        self._is_logged = False  # The log says that writes are failing.

    def fail(self, error: OSError) -> None:
        with self._lock:
            self._last, self._error = time.monotonic(), (error.strerror or str(error))[:MAX_ERROR_LENGTH]
            if not self._count:
                self._first = self._last
            self._count += 1
            if not self._is_logged and self._last - self._logged >= LOG_SECONDS:
                self._is_logged, self._logged = True, self._last
                _logger.warning("kvctrl-lmcache cannot write chunks to %s, and will log when it can again: %s", self._root, self._error)

    def succeed(self) -> None:
        with self._lock:
            if self._is_logged:
                _logger.info("kvctrl-lmcache writes chunks to %s again, after %d failures", self._root, self._count)
            self._count, self._is_logged = 0, False

    def report(self) -> dict[str, object]:
        """Returns the fields of pluginwire.Disk."""
        with self._lock:
            if not self._count:
                return {}
            now = time.monotonic()
            return {"failed_writes": self._count, "write_error": self._error,
                    "first_failure_ms": round(1000 * (now - self._first)), "last_failure_ms": round(1000 * (now - self._last))}
