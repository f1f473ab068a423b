"""Keeps connections open between their uses. An idle one is closed, because ZeroMQ would reconnect to a departed peer forever."""

import threading
from asyncio import AbstractEventLoop
from typing import Generic, Protocol, TypeVar

IDLE_SECONDS = 60.0


class Closable(Protocol):
    def close(self) -> None: ...


T = TypeVar("T", bound=Closable)


class IdleConnection(Generic[T]):
    """Holds at most one connection, which has no call under way. Any thread may use it."""

    def __init__(self, loop: AbstractEventLoop) -> None:
        self._loop = loop
        self._connection: T | None = None
        self._expires_at: float | None = None  # None while no timer runs
        self._lock = threading.Lock()

    def take(self) -> T | None:
        """The caller must close the connection or give it back."""
        with self._lock:
            connection, self._connection = self._connection, None
            return connection

    def keep(self, connection: T) -> None:
        with self._lock:
            self._replace(connection)
            if self._expires_at is None:
                self._loop.call_soon_threadsafe(self._close_if_idle)
            self._expires_at = self._loop.time() + IDLE_SECONDS

    def close(self) -> None:
        with self._lock:
            self._replace(None)

    def _close_if_idle(self) -> None:
        with self._lock:
            if self._expires_at is not None and self._loop.time() < self._expires_at:
                self._loop.call_at(self._expires_at, self._close_if_idle)
            else:
                self._expires_at = None
                self._replace(None)

    def _replace(self, connection: T | None) -> None:
        if self._connection is not None:
            self._connection.close()
        self._connection = connection
