"""Finds a request's scope: its tenant, its tags and its adapter. Requests share chunks only within a scope."""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import httpx

from .._scope import ADAPTER_TAG, Adapter
from .engine import Engine
from .log import Warnings

TAG_PREFIX = "lmcache.tag."

# In seconds:
REFRESH = 10.0  # An adapter can be reloaded from another path.
RETRY = 1.0
TIMEOUT = 1.0


@dataclass(frozen=True)
class Scope:
    """is_valid is false if a tag is neither a string nor an integer. The engine plugin does not cache such a request."""

    cache_salt: Any = None
    tags: dict[str, str] = field(default_factory=dict)
    is_valid: bool = True

    @classmethod
    def of(cls, body: Mapping[str, Any], adapter_tag: str | None = None) -> Scope:
        parameters = body.get("kv_transfer_params")
        entries = parameters.items() if isinstance(parameters, dict) else ()
        given = {name.removeprefix(TAG_PREFIX): value for name, value in entries if name.startswith(TAG_PREFIX)}
        given.pop(ADAPTER_TAG, None)  # Only the engine sets it.
        if adapter_tag:
            given[ADAPTER_TAG] = adapter_tag
        tags = {name: str(value) for name, value in sorted(given.items()) if not isinstance(value, list | dict)}
        is_valid = all(type(value) in (str, int) for value in given.values())
        return cls(body.get("cache_salt") or None, tags, is_valid)


@dataclass
class Model:
    adapter_tag: str | None = None
    expires_at: float = -math.inf
    is_new: bool = True  # until its first refresh has ended
    refresh: asyncio.Task[None] | None = None


class Adapters:
    """Learns from GET /v1/models which models are LoRA adapters. Static service discovery does not know."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self._http = http
        self._models: dict[str, Model] = {}  # The router accepts only the names that its backends serve.
        self._turns = itertools.count()
        self._warnings = Warnings()

    async def tag(self, name: str, engines: list[Engine], authorization: str | None) -> str | None:
        """Returns the value of an adapter's tag, or None for a base model. Only a model's first requests wait for it."""
        model = self._models.setdefault(name, Model())
        if model.refresh is None and asyncio.get_running_loop().time() >= model.expires_at:
            engine = engines[next(self._turns) % len(engines)]
            model.refresh = asyncio.create_task(self._refresh(name, engine, authorization))
        if model.is_new and model.refresh:
            await asyncio.wait([model.refresh])
        return model.adapter_tag

    def close(self) -> None:
        for model in self._models.values():
            if model.refresh:
                model.refresh.cancel()

    async def _refresh(self, name: str, engine: Engine, authorization: str | None) -> None:
        model = self._models[name]
        headers = {"Authorization": authorization} if authorization else {}
        try:
            response = await engine.wait_for(TIMEOUT, self._http.get(f"{engine.url}/v1/models", headers=headers))
            cards = {card["id"]: card for card in response.raise_for_status().json()["data"]}
            card = cards[name]
            model.adapter_tag = Adapter(name, card["root"]).tag if card.get("parent") else None
            lifetime = REFRESH
        except Exception as e:  # The previous answer is the best there is.
            self._warnings.log("%s did not say whether %s is an adapter: %s: %s", engine.url, name, type(e).__name__, e)
            lifetime = RETRY
        model.expires_at = asyncio.get_running_loop().time() + lifetime
        model.is_new = False
        model.refresh = None
