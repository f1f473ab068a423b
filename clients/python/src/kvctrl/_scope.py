"""A prompt's scope: its tenant, its tags and its LoRA adapter."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from typing import NamedTuple

ADAPTER_TAG = "lora"


class Adapter(NamedTuple):
    """A LoRA adapter, exactly as in vLLM's --lora-modules NAME=PATH. vLLM's /v1/models shows the path as root."""

    name: str
    path: str

    @property
    def tag(self) -> str:
        """The value of the tag lora, under which LMCache stores the adapter's chunks."""
        return hashlib.blake2b(f"{self.name}\0{self.path}".encode(), digest_size=16).hexdigest()


def tags_of(tags: Mapping[str, str] | None, adapter: Adapter | None) -> dict[str, str] | None:
    """Returns the tags together with the adapter's, or None if there are none."""
    combined = dict(tags or {})
    if adapter is not None:
        tag = Adapter(*adapter).tag
        if combined.get(ADAPTER_TAG, tag) != tag:
            raise ValueError(f"the tag {ADAPTER_TAG} names another adapter than {adapter!r}")
        combined[ADAPTER_TAG] = tag
    return combined or None


class Scope(NamedTuple):
    cache_salt: str | None = None
    tags: Mapping[str, str] | None = None
    adapter: Adapter | None = None

    def fields(self) -> dict[str, object]:
        """Returns the fields of a request to port 9000, of which a prompt without a scope has none."""
        fields = {"cache_salt": self.cache_salt, "tags": tags_of(self.tags, self.adapter)}
        return {name: value for name, value in fields.items() if value}


NO_SCOPE = Scope()
