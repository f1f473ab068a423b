"""The pins of an in-process engine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ._answers import Answer


@dataclass(frozen=True)
class Pin:
    """A prompt that an engine has pinned.

    event_id: the operation that has made or last repeated the pin
    num_tokens: the length of the pinned prefix
    expires_in: the seconds that were left when the engine responded, or None if the pin does not expire
    worker_ids: the ranks that have the pin
    """

    event_id: str
    location: str
    num_tokens: int
    expires_in: float | None
    worker_ids: tuple[int, ...]


@dataclass(frozen=True)
class Pins(Answer):
    """A page of an engine's pins, by location and longest first. total counts those on all pages."""

    pins: tuple[Pin, ...] = ()
    total: int = 0

    @classmethod
    def read(cls, replica: str, body: Any) -> Pins:
        pins = (Pin(p["event_id"], p["location"], p["num_tokens"], p["expires_in_seconds"], tuple(p["worker_ids"])) for p in body["pins"])
        return cls(replica=replica, pins=tuple(pins), total=body["total"])
