"""What a reader needs from the network. _zmq.py implements it."""

from collections.abc import Mapping
from typing import Any, Protocol

Message = Mapping[str, Any]


class Connection(Protocol):
    """It carries one call at a time. Messages have no IDs, so close it after an error, or the next call could get a late response."""

    async def call(self, request: Message, seconds: float) -> Message:
        """Raises asyncio.TimeoutError if the response takes longer."""

    def close(self) -> None: ...


class Network(Protocol):
    def connect(self, address: str) -> Connection: ...

    async def shake_hands(self, peer: str, link: str) -> str:
        """Maps the peer's memory under the ID link on both sides, and returns the address at which the peer takes requests."""
