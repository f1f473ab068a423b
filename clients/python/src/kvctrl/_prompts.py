"""Extracts what determines the tokens and cache keys of a request to vLLM.

The router does not validate requests. These functions ignore malformed fields, so that the engine can reject them.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

# The fields that vLLM's /tokenize shares with completions and with chat completions. It logs a warning for any other.
COMPLETION_FIELDS = ("model", "add_special_tokens")
CHAT_FIELDS = (
    *COMPLETION_FIELDS, "messages", "tools", "chat_template", "add_generation_prompt", "continue_final_message",
    "media_io_kwargs", "mm_processor_kwargs",
)
TAG_PREFIX = "lmcache.tag."


def first_prompt(body: Mapping[str, Any]) -> Any:
    """Returns the text or token IDs of a completion request, or those of the first prompt in a batch."""
    prompt = body.get("prompt")
    is_batch = isinstance(prompt, list) and prompt and isinstance(prompt[0], str | list)
    return body["prompt"][0] if is_batch else prompt


def tokenize_request(body: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns the body for /tokenize, or None if the request has no text to tokenize."""
    if body.get("messages"):
        request = select(body, CHAT_FIELDS)
        if arguments := template_arguments(body):
            request["chat_template_kwargs"] = arguments
        return request
    prompt = first_prompt(body)
    return select(body, COMPLETION_FIELDS) | {"prompt": prompt} if prompt and isinstance(prompt, str) else None


def template_arguments(body: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the chat template's arguments, including those that vLLM derives from fields that /tokenize lacks."""
    arguments = as_dict(body.get("chat_template_kwargs")) | select(body, ("documents", "reasoning_effort"))
    if effort := body.get("reasoning_effort"):
        arguments.setdefault("enable_thinking", effort != "none")
    return arguments


def truncate(tokens: list[int], body: Mapping[str, Any]) -> list[int]:
    """Applies truncate_prompt_tokens, which /tokenize ignores."""
    limit = body.get("truncate_prompt_tokens")
    if not isinstance(limit, int) or limit <= 0:
        return tokens
    return tokens[:limit] if body.get("truncation_side") == "right" else tokens[-limit:]


def tags(body: Mapping[str, Any]) -> dict[str, str]:
    """Returns the LMCache tags that the client has set."""
    parameters = as_dict(body.get("kv_transfer_params"))
    return {name.removeprefix(TAG_PREFIX): str(value) for name, value in parameters.items() if name.startswith(TAG_PREFIX)}


def select(body: Mapping[str, Any], names: tuple[str, ...]) -> dict[str, Any]:
    return {name: body[name] for name in names if body.get(name) is not None}


def as_dict(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}
