"""Encodes token IDs for a request."""

from __future__ import annotations

import json
import operator
import struct
import sys
from base64 import b64encode
from collections.abc import Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeAlias

if TYPE_CHECKING:
    from typing_extensions import Buffer

# A buffer is either an array with one token ID per element, or raw bytes with one little-endian uint32 per token ID.
Tokens: TypeAlias = "Sequence[int] | Buffer"


class JsonTokens(Sequence[int]):
    """Token IDs that are already a JSON array. A request includes them without parsing them."""

    def __init__(self, text: str) -> None:
        self.text = text
        self._length = text.count(",") + 1 if text[1:-1].strip() else 0

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, index: Any) -> Any:
        return self._parsed[index]

    @cached_property
    def _parsed(self) -> Any:
        return json.loads(self.text)


def as_json(tokens: Tokens) -> str:
    if isinstance(tokens, JsonTokens):
        return tokens.text
    return json.dumps(_integers(tokens), separators=(",", ":"), default=operator.index)  # default converts numpy's integers.


def as_base64(tokens: Tokens) -> str:
    """Encodes the IDs as little-endian uint32 in base64. A buffer that already has that layout is encoded without a copy."""
    view = _view(tokens)
    # The format "B" means raw bytes. "I" and "i" mean 32-bit integers in the machine's byte order.
    if view is not None and (view.format == "B" or view.format in ("I", "i") and sys.byteorder == "little"):
        if view.nbytes % 4:
            raise ValueError(f"{view.nbytes} bytes are no whole number of token ids of 4 bytes")
        return b64encode(view).decode()
    integers = _integers(tokens)
    return b64encode(struct.pack(f"<{len(integers)}I", *integers)).decode()


def _integers(tokens: Tokens) -> list[int]:
    view = _view(tokens)
    if view is None:
        return list(tokens)  # type: ignore[arg-type]
    if view.format == "B":
        return list(struct.unpack(f"<{view.nbytes // 4}I", view))
    return view.tolist()


def _view(tokens: Tokens) -> memoryview | None:
    try:
        return memoryview(tokens)  # type: ignore[arg-type]
    except TypeError:
        return None
