"""The pins of an in-process engine."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ._answers import Answer


@dataclass(frozen=True)
class Pin:
    """A prompt that an engine has pinned.

    event_id: the operation that has set the pin's expiry
    num_tokens: the length of the pinned prefix
    expires_in: the seconds that were left when the engine responded, or None if the pin does not expire
    worker_ids: the ranks that have the pin
    created_at: when the prompt was first pinned, in Unix time by the engine's clock, or None if its plugin is older than 0.18
    """

    event_id: str
    location: str
    num_tokens: int
    expires_in: float | None
    worker_ids: tuple[int, ...]
    created_at: float | None = None


@dataclass(frozen=True)
class Pins(Answer):
    """A page of an engine's pins, oldest first. total counts those on all pages."""

    pins: tuple[Pin, ...] = ()
    total: int = 0

    @classmethod
    def read(cls, replica: str, body: Any) -> Pins:
        pins = (Pin(p["event_id"], p["location"], p["num_tokens"], p["expires_in_seconds"], tuple(p["worker_ids"]), p.get("created_at"))
                for p in body["pins"])
        return cls(replica=replica, pins=tuple(pins), total=body["total"])
