"""Looks prompts up in kvctrl, and matches its instances with the router's engines."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

from .. import AsyncClient, Query
from .load import Hit
from .log import Warnings
from .prompt import tags

OUTAGE_FAILURES = 3  # consecutive lookups without a response, after which requests stop waiting for kvctrl
OUTAGE_RETRY = 0.5  # seconds
UNMATCHED_LOOKUPS = 3  # consecutive lookups that name only unknown engines, after which a warning is logged


@dataclass(frozen=True)
class Indexed:
    """The result of a lookup, by the URLs of the engines."""

    prompt_tokens: int
    hits: dict[str, Hit]
    unavailable: set[str]  # must not be sent the prompt


class Index:
    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._failures = self._unmatched = 0
        self._recovery: asyncio.Task[None] | None = None
        self._warnings = Warnings()

    @property
    def is_down(self) -> bool:
        return self._failures >= OUTAGE_FAILURES

    async def is_suspect(self, url: str) -> bool:
        return not self.is_down and await self._client.is_suspect(url)

    async def can_name_unavailable(self) -> bool:
        """Reports whether a lookup could forbid an engine, which happens only to engines without the plugin."""
        return not await self._client.all_have_plugin()

    async def look_up(self, urls: list[str], tokens: Sequence[int], model: str, adapter: str | None, body: Mapping[str, Any]) -> Indexed | None:
        """Returns None if no replica responds."""
        salt, labels = body.get("cache_salt"), tags(body)
        found = await self._client.query(tokens, model, lora_name=adapter, cache_salt=salt, tags=labels)
        if labels and not (found.instances or found.unavailable or found.error):  # MP servers before LMCache 0.5.8 ignore tags.
            found = await self._client.query(tokens, model, lora_name=adapter, cache_salt=salt)
        if not found.replica:
            self._warnings.log("routing without kvctrl: %s", found.error)
            self._failures += 1
            if self.is_down and (self._recovery is None or self._recovery.done()):
                self._recovery = asyncio.create_task(self._await_recovery(model))
            return None
        self._failures = 0
        if found.error:  # such as that nothing is stored for the model yet
            self._warnings.log("kvctrl has rejected a lookup: %s", found.error)
        return await self._match(urls, len(tokens), found)

    async def aclose(self) -> None:
        if self._recovery:
            self._recovery.cancel()
        await self._client.aclose()

    async def _match(self, urls: list[str], prompt_tokens: int, found: Query) -> Indexed:
        indexed = Indexed(prompt_tokens, {}, set())
        for url in urls:
            # Without a pod map, an engine's GPU cache is listed under its address, and LMCache under its instance ID.
            names = urlsplit(url).netloc, await self._client.instance(url)
            if any(name in found.unavailable for name in names):
                indexed.unavailable.add(url)
            elif entries := [found.instances[name] for name in names if name and name in found.instances]:
                indexed.hits[url] = Hit(max(entry.longest_matched for entry in entries), max(entry.cpu for entry in entries))
        if found.instances:
            self._unmatched = 0 if indexed.hits else self._unmatched + 1
            if self._unmatched == UNMATCHED_LOOKUPS:
                self._warnings.log(
                    "kvctrl found a prompt on %s, which matches none of the router's engines (%s). Compare their addresses with those in "
                    "`kvctrld instances`: an engine with a second network card may have registered another address than the router uses. "
                    "Such engines need a pod map (--kv-events-map), as do those that share an IP address or are listed by host name. "
                    "Also, KVCTRL_ADDR must use port 9000 for in-process engines, and 9300 for MP servers",
                    next(iter(found.instances)), ", ".join(urls))
        return indexed

    async def _await_recovery(self, model: str) -> None:
        while not (await self._client.query([0], model)).replica:
            await asyncio.sleep(OUTAGE_RETRY)
        self._failures = 0
