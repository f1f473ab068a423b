"""The list of a directory's durable chunks, in their order of eviction. It is a text file, to which each change appends a line:

+ HASH ENTRY    The chunk is durable, and the last to be evicted.
< HASH ENTRY    It is about to be adopted, as the first to be evicted.
* HASH          It has been used.
- HASH          It has been removed.

A line can be lost or torn, and a file can vanish or be replaced, so an entry counts only while its file has its fingerprint.
"""

import contextlib
import functools
import json
import math
import os
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, NamedTuple

from .. import _upstream
from . import _durable

NAME = "journal"
SLICE_LINES = 512  # about a millisecond of work
SPARE_LINES = 10_000  # A journal is rewritten once it has this many more than two lines for each chunk.

Entries = OrderedDict[int, str]  # by hash. They stay encoded, which hides them from the garbage collector.


class Entry(NamedTuple):
    name: str  # of the file
    size: int  # as the cache counts it
    layout: str
    adapters: dict[str, str]  # see _labels.py
    fingerprint: list[int]

    def encode(self) -> str:
        return json.dumps(self, separators=(",", ":"))


def decode(text: str) -> Entry | None:
    try:
        name, size, layout, adapters, fingerprint = json.loads(text)
        return Entry(str(name), int(size), str(layout), dict(adapters), list(fingerprint))
    except (ValueError, TypeError):
        return None


def layout_of(file: Any) -> str:
    """Describes the tensors in a file of LMCache's list. Since 0.6.0, that has a shape and a type for each group of layers."""
    groups = zip(file.shape, file.dtype) if isinstance(file.shape, list) else [(file.shape, file.dtype)]
    return " ".join([file.fmt.name, *(f"{'x'.join(map(str, shape))}:{str(dtype).removeprefix('torch.')}" for shape, dtype in groups)])


@functools.lru_cache(1024)
def parse_layout(layout: str) -> tuple[Any, Any, Any, int]:
    """Returns the shape, the type and the format in a form that all releases accept, and the size in bytes."""
    import torch

    fmt, *groups = layout.split()
    parts = [group.split(":") for group in groups]
    shapes = [torch.Size(map(int, lengths.split("x"))) for lengths, _ in parts]
    dtypes = [getattr(torch, name) for _, name in parts]
    size = sum(math.prod(shape) * dtype.itemsize for shape, dtype in zip(shapes, dtypes))
    shape, dtype = (shapes[0], dtypes[0]) if len(groups) == 1 else (shapes, dtypes)
    return shape, dtype, _upstream.get("MemoryFormat")[fmt], size


def _apply(entries: Entries, operation: str, chunk: int, entry: str) -> None:
    if operation == "+" or (operation == "<" and chunk not in entries):
        entries[chunk] = entry
        entries.move_to_end(chunk, last=operation == "+")
    elif operation == "*" and chunk in entries:
        entries.move_to_end(chunk)
    elif operation == "-":
        entries.pop(chunk, None)


def replay(directory: str, entries: Entries) -> Iterator[None]:
    """Reads a journal into entries, and yields after each slice."""
    with contextlib.suppress(FileNotFoundError), open(os.path.join(directory, NAME), encoding="ascii", errors="replace") as file:
        while lines := list(islice(file, SLICE_LINES)):
            for line in lines:
                chunk, _, entry = line[2:-1].partition(" ")
                with contextlib.suppress(ValueError):
                    _apply(entries, line[0], int(chunk, 16), entry)
            yield


class Journal:
    """A running rank's journal. Changes reach the file with the next call of write."""

    def __init__(self, directory: str) -> None:
        self.path = os.path.join(directory, NAME)
        self._entries = Entries()
        self._unwritten: list[str] = []
        self._lines = 0
        self._is_incomplete = False

    def add(self, chunk: int, entry: str) -> None:
        self._change("+", chunk, entry)

    def use(self, chunk: int) -> None:
        if chunk in self._entries:
            self._change("*", chunk)

    def remove(self, chunk: int) -> None:
        if chunk in self._entries:
            self._change("-", chunk)

    def announce(self, entries: Iterable[tuple[int, str]]) -> None:
        """Precedes the adoption of chunks, so that a file is never in a directory whose journal lacks it."""
        self._unwritten += (_line("<", chunk, entry) for chunk, entry in entries)

    def adopt(self, chunk: int, entry: str) -> None:
        """Follows the adoption of a chunk that has been announced."""
        if chunk in self._entries:  # The rank has just lost a copy of its own, whose entry hides the announcement.
            self._change("-", chunk)
            self._change("<", chunk, entry)
        else:
            _apply(self._entries, "<", chunk, entry)

    def write(self) -> None:
        if self._unwritten:
            with open(self.path, "a", encoding="ascii") as file:
                file.write("".join(["\n", *self._unwritten]))  # A write that has failed may have left half a line.
            self._lines += len(self._unwritten)
            self._unwritten.clear()

    def give_up(self) -> None:
        """Drops the changes that could not be written. The next rewrite makes up for them."""
        self._is_incomplete |= bool(self._unwritten)
        self._unwritten.clear()

    def needs_rewrite(self) -> bool:
        return self._is_incomplete or self._lines > 2 * len(self._entries) + SPARE_LINES

    def size(self) -> int:
        """Estimates the bytes that a rewrite needs."""
        return len(self._entries) * len(_line("+", 1 << 63, next(iter(self._entries.values()), "")))

    def rewrite(self) -> None:
        _durable.replace(self.path, (_line("+", chunk, entry) for chunk, entry in self._entries.items()))
        self._unwritten.clear()
        self._lines, self._is_incomplete = len(self._entries), False

    def _change(self, operation: str, chunk: int, entry: str = "") -> None:
        _apply(self._entries, operation, chunk, entry)
        self._unwritten.append(_line(operation, chunk, entry))


def _line(operation: str, chunk: int, entry: str) -> str:
    return f"{operation} {chunk:x} {entry}\n"
