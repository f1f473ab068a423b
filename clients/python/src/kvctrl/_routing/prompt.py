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
    previous_turn: the number of blocks before the model's last reply, which the previous request also had. 0 in a first turn
    is_stateful: the responses API stores the conversation on its engine, or continues one that is stored there
    """

    blocks: list[int]
    size: int
    previous_turn: int
    is_stateful: bool = False

    @classmethod
    def of(cls, body: Mapping[str, Any], scope: Scope) -> Prompt:
        try:
            earlier, latest = split_text(body)
            key = hash(repr((body.get("model"), scope)))
        except RecursionError:
            return cls([], 0, 0)
        text = earlier + latest
        starts = range(0, len(text) - BLOCK_BYTES + 1, BLOCK_BYTES)[:MAX_BLOCKS]
        blocks = [key := hash((key, text[start:start + BLOCK_BYTES])) for start in starts]
        is_stateful = "input" in body and (body.get("store") is not False or bool(body.get("previous_response_id")))
        return cls(blocks, len(text), min(len(earlier) // BLOCK_BYTES, len(blocks)), is_stateful)

    @property
    def estimated_tokens(self) -> int:
        return self.size // BYTES_PER_TOKEN

    def tokens_in(self, blocks: int, prompt_tokens: int) -> int:
        """Estimates how many of the prompt's tokens are in its first blocks."""
        return prompt_tokens * blocks * BLOCK_BYTES // self.size if blocks else 0


def split_text(body: Mapping[str, Any]) -> tuple[bytes, bytes]:
    """Returns the text before the model's last reply, and the rest. It knows completions, chats, responses and messages."""
    if (ids := token_ids(body)) is not None:
        return b"", ids.tobytes()
    pieces = [json.dumps(body["tools"])] if body.get("tools") else []
    append_text([body.get("system"), body.get("instructions"), first_prompt(body)], pieces)
    items = body.get("messages") or body.get("input")
    reply_start, was_reply = 0, False
    for item in items if isinstance(items, list) else [items]:
        if (in_reply := is_reply(item)) and not was_reply:
            reply_start = len(pieces)
        was_reply = in_reply
        append_text(item, pieces)
    return "".join(pieces[:reply_start]).encode(errors="replace"), "".join(pieces[reply_start:]).encode(errors="replace")


def is_reply(item: Any) -> bool:
    """Reports whether the model has generated an item. In the responses API, a reply can consist of several."""
    return isinstance(item, dict) and (item.get("role") == "assistant" or item.get("type") in ("reasoning", "function_call", "custom_tool_call"))


def append_text(value: Any, pieces: list[str]) -> None:
    if isinstance(value, str):
        if not value.startswith(BILLING_HEADER):
            pieces.append(value)
    elif isinstance(value, list):
        for element in value:
            append_text(element, pieces)
    elif isinstance(value, dict):
        for name, field in value.items():
            if name not in IGNORED_FIELDS:
                append_text(str(hash(field)) if name in MEDIA_FIELDS and isinstance(field, str) else field, pieces)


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
