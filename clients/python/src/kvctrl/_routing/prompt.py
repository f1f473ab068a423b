"""Describes the prompt of a request without tokenizing it.

The router does not validate requests. These functions ignore malformed fields, so that the engine can reject them.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from .scope import Scope

BYTES_PER_TOKEN = 4  # typical of English and code, and exact for token IDs
BLOCK_BYTES = 1024  # about one of LMCache's chunks
MAX_BLOCKS = 8192

# These fields of a message are not text. Clients also move cache_control to the newest message in every turn.
IGNORED_FIELDS = frozenset({"role", "type", "cache_control", "signature", "encrypted_content"})
# The size of an image or a file says little about its tokens, so a short hash stands for it.
MEDIA_FIELDS = frozenset({"url", "image_url", "data", "file_data"})
# Claude Code begins its system prompt with a line that changes in every request. vLLM removes it.
BILLING_HEADER = "x-anthropic-billing-header"


@dataclass(frozen=True)
class Prompt:
    """The hashes of a prompt's text.

    blocks: a hash for each full block, which also covers the blocks before it, the model and the scope
    size: the length of the text in bytes
    key: a hash of the whole text, which the request's retries share
    previous_key: the key of the text before the model's last reply, and so of the previous request. None in a first turn
    previous_size: the length of that text
    is_stored: the responses API stores the conversation on its engine
    continues_stored: only the engine that has stored the conversation can serve the request
    """

    blocks: list[int]
    size: int
    key: int
    previous_key: int | None = None
    previous_size: int = 0
    is_stored: bool = False
    continues_stored: bool = False

    @classmethod
    def of(cls, body: Mapping[str, Any], scope: Scope) -> Prompt:
        try:
            earlier, latest = split_text(body)
            text = earlier + latest
            # Other APIs have their text in fields that split_text does not know, so their whole body is hashed.
            seed = hash(repr((body.get("model"), scope, None if text else body)))
        except RecursionError:
            return cls([], 0, 0)
        hashes = [seed]
        full_blocks = min(len(text) // BLOCK_BYTES, MAX_BLOCKS)
        for start in range(0, full_blocks * BLOCK_BYTES, BLOCK_BYTES):
            hashes.append(hash((hashes[-1], text[start:start + BLOCK_BYTES])))

        def key(size: int) -> int:
            """Returns a hash of the first size bytes of the text."""
            blocks = min(size // BLOCK_BYTES, MAX_BLOCKS)
            return hash((hashes[blocks], text[blocks * BLOCK_BYTES:size], size))

        is_response = "input" in body
        return cls(
            blocks=hashes[1:],
            size=len(text),
            key=key(len(text)),
            previous_key=key(len(earlier)) if earlier else None,
            previous_size=len(earlier),
            is_stored=is_response and body.get("store") is not False,
            continues_stored=is_response and bool(body.get("previous_response_id")),
        )

    @property
    def estimated_tokens(self) -> int:
        return self.size // BYTES_PER_TOKEN


def split_text(body: Mapping[str, Any]) -> tuple[bytes, bytes]:
    """Returns the text before the model's last reply, and the rest. It knows completions, chats, responses and messages."""
    if (ids := token_ids(body)) is not None:
        return b"", ids.tobytes()
    pieces = [json.dumps(body["tools"])] if body.get("tools") else []
    append_text([body.get("system"), body.get("instructions"), first_prompt(body)], pieces)
    items = body.get("messages") or body.get("input")
    if not isinstance(items, list):
        items = [items]
    reply_start = 0
    was_reply = False
    for item in items:
        in_reply = is_reply(item)
        if in_reply and not was_reply:
            reply_start = len(pieces)
        was_reply = in_reply
        append_text(item, pieces)
    earlier = "".join(pieces[:reply_start])
    latest = "".join(pieces[reply_start:])
    return earlier.encode(errors="replace"), latest.encode(errors="replace")


def is_reply(item: Any) -> bool:
    """Reports whether the model has generated an item. In the responses API, a reply can consist of several."""
    if not isinstance(item, dict):
        return False
    return item.get("role") == "assistant" or item.get("type") in ("reasoning", "function_call", "custom_tool_call")


def append_text(value: Any, pieces: list[str]) -> None:
    if isinstance(value, str):
        if not value.startswith(BILLING_HEADER):
            pieces.append(value)
    elif isinstance(value, list):
        for element in value:
            append_text(element, pieces)
    elif isinstance(value, dict):
        for name, field in value.items():
            if name in IGNORED_FIELDS:
                continue
            if name in MEDIA_FIELDS and isinstance(field, str):
                field = str(hash(field))
            append_text(field, pieces)


def first_prompt(body: Mapping[str, Any]) -> Any:
    """Returns the text or token IDs of a completion request, or those of the first prompt in a batch."""
    prompt = body.get("prompt")
    is_batch = isinstance(prompt, list) and prompt and isinstance(prompt[0], str | list)
    return body["prompt"][0] if is_batch else prompt


def token_ids(body: Mapping[str, Any]) -> array[int] | None:
    """Returns the prompt of a completion request if it consists of token IDs."""
    prompt = first_prompt(body)
    try:
        return array("I", prompt) if isinstance(prompt, list) else None
    except (TypeError, OverflowError):
        return None
