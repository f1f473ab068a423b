"""Keeps each pin on a disk in a file beside its chunks, which is named by its prompt's digest."""

import contextlib
import json
import os
import time
from collections.abc import Iterator
from typing import NamedTuple

from . import _durable

SUFFIX = ".pin"


class SavedPin(NamedTuple):
    command_id: str
    length: int  # of its whole prompt
    created: float
    expires: float | None  # Both are dates, which mean the same after a reboot.
    chunks: list[tuple[int, int]]  # the length of the prefix that each completes, and its hash


def write(directory: str, name: str, pin: SavedPin) -> None:
    _durable.replace(os.path.join(directory, name + SUFFIX), [json.dumps(pin)])


def remove(directory: str, name: str) -> bool:
    return _durable.remove(os.path.join(directory, name + SUFFIX))


def names(directory: str) -> Iterator[str]:
    with contextlib.suppress(FileNotFoundError), os.scandir(directory) as files:
        yield from (file.name.removesuffix(SUFFIX) for file in files if file.name.endswith(SUFFIX))


def read(directory: str, name: str) -> SavedPin | None:
    """Returns None for a pin that has ended, or whose file is damaged."""
    try:
        with open(os.path.join(directory, name + SUFFIX), "rb") as file:
            command_id, length, created, expires, chunks = json.load(file)
        pin = SavedPin(str(command_id), int(length), float(created), expires, [(int(end), int(chunk)) for end, chunk in chunks])
        return pin if expires is None or expires > time.time() else None
    except (OSError, ValueError, TypeError):
        return None


def pinned_chunks(directory: str) -> set[int]:
    return {chunk for name in names(directory) if (pin := read(directory, name)) for _, chunk in pin.chunks}
