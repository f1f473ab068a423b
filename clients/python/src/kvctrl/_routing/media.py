"""Finds the images, videos, audio and embeddings in a request. A lookup cannot see past the first of them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

EMBEDDINGS = "prompt_embeds"
# The types of parts that are not text, in all APIs. In a chat, a part may omit its type, and only have a field of that name.
MEDIA = frozenset({
    "image", "image_url", "image_embeds", "image_pil", "input_image", "video", "video_url", "video_embeds",
    "input_video", "audio_url", "audio_embeds", "input_audio", "file", "input_file", "document", EMBEDDINGS,
})


def has_embeddings(body: Mapping[str, Any]) -> bool:
    """Reports whether a part of the prompt has no tokens. The engine plugin does not cache such a request."""
    if body.get(EMBEDDINGS) is not None:
        return True
    _, items = conversation(body)
    return any(EMBEDDINGS in media_in(item) for item in items)


def before_media(body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns a request that ends before its first media. One without any is returned as it is."""
    name, items = conversation(body)
    for position, item in enumerate(items):
        if any(media_in(item)):
            return {**body, name: [*items[:position], *shortened(item)]}
    return body


def shortened(item: dict[str, Any]) -> list[Any]:
    """Cuts a message before its first media. It stays even if it becomes empty, because some chat templates require a user message."""
    if "role" not in item or not isinstance(item.get("content"), list):
        return []
    parts = []
    for part in item["content"]:
        if any(media_in(part)):
            break
        parts.append(part)
    return [item | {"content": parts or ""}]


def conversation(body: Mapping[str, Any]) -> tuple[str, list[Any]]:
    """Returns the name of the field that holds a request's messages, and the messages."""
    name = "messages" if body.get("messages") else "input"
    items = body.get(name)
    return name, items if isinstance(items, list) else []


def media_in(item: Any) -> Iterator[str]:
    """Yields the type of all media in a message or a part, including the results of tools."""
    parts = [item]
    while parts:
        part = parts.pop()
        if not isinstance(part, dict):
            continue
        kind = part.get("type")
        if isinstance(kind, str):
            if kind in MEDIA:
                yield kind
        elif "role" not in part:  # A message has a role. A part without a type is judged by the names of its fields.
            yield from MEDIA.intersection(part)
        for name in "content", "output":
            if isinstance(part.get(name), list):
                parts += part[name]
