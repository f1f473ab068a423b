"""Lets the ranks tell the scheduler more about a lookup than the length of its hit, in the same response."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

SEPARATOR = b"kvctrl:"  # It is longer than the number that precedes it.

Notes = dict[str, Any]  # of one rank

_unsent: ContextVar[Notes] = ContextVar("unsent")  # in the thread of a rank's lookup server
_received: ContextVar[list[Notes] | None] = ContextVar("received", default=None)


def add(name: str, value: object) -> None:
    """Adds a note to the response for the lookup that this thread is serving."""
    _unsent.set({**_unsent.get({}), name: value})


def send_notes(original: Callable[..., None], receiver: object, identity: bytes, response: bytes) -> None:
    notes = _unsent.get({})
    _unsent.set({})
    original(receiver, identity, response + SEPARATOR + json.dumps(notes).encode() if notes else response)


@contextmanager
def collecting() -> Iterator[list[Notes]]:
    """Yields a list that gets the notes of the responses that arrive in the block."""
    notes: list[Notes] = []
    token = _received.set(notes)
    try:
        yield notes
    finally:
        _received.reset(token)


def receive_notes(original: Callable[..., list[bytes]], sender: object, message: object) -> list[bytes]:
    responses = [response.partition(SEPARATOR) for response in original(sender, message)]
    if (received := _received.get()) is not None:
        received += [json.loads(notes) for _, _, notes in responses if notes]
    return [number for number, _, _ in responses]
