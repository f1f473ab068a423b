"""Looks prompts up in kvctrl, and matches its instances with the router's engines."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from urllib.parse import urlsplit

from .. import AsyncClient, Query
from .engine import Engine
from .load import Hit
from .log import Warnings
from .scope import Scope

OUTAGE_FAILURES = 3  # consecutive lookups without a response, after which requests stop waiting for kvctrl
OUTAGE_RETRY = 0.5  # seconds
UNMATCHED_LOOKUPS = 3  # consecutive lookups that name only unknown engines, after which a warning is logged


@dataclass(frozen=True)
class Indexed:
    """What a lookup has found."""

    result: str  # as in the metrics
    hits: dict[Engine, Hit] = field(default_factory=dict)
    unavailable: set[Engine] = field(default_factory=set)  # must not be sent the prompt


class Index:
    def __init__(self, client: AsyncClient) -> None:
        self._client = client
        self._failures = 0
        self._unmatched = 0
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

    async def has_mp_servers(self) -> bool:
        return await self._client.has_mp_servers(deadline=0 if self.is_down else None)

    async def look_up(
        self, engines: list[Engine], tokens: Sequence[int], model: str, adapter: str | None, scope: Scope
    ) -> Indexed:
        found = await self._client.query(tokens, model, lora_name=adapter, cache_salt=scope.cache_salt, tags=scope.tags)
        is_miss = not (found.instances or found.unavailable or found.error)
        if scope.tags and is_miss and await self.has_mp_servers():
            # The MP servers of LMCache 0.5.7 ignore tags, so they may have stored the prompt without any.
            found = await self._client.query(tokens, model, lora_name=adapter, cache_salt=scope.cache_salt)
        if not found.replica:
            self._warnings.log("routing without kvctrl: %s", found.error)
            self._failures += 1
            if self.is_down and (self._recovery is None or self._recovery.done()):
                self._recovery = asyncio.create_task(self._await_recovery(model))
            return Indexed("failed")
        self._failures = 0
        if found.error:  # such as that nothing is stored for the model yet
            self._warnings.log("kvctrl has rejected a lookup: %s", found.error)
            return Indexed("rejected")
        return await self._match(engines, found)

    async def aclose(self) -> None:
        if self._recovery:
            self._recovery.cancel()
        await self._client.aclose()

    async def _match(self, engines: list[Engine], found: Query) -> Indexed:
        indexed = Indexed("ok")
        for engine in engines:
            # Without a pod map, an engine's GPU cache is listed under its address, and LMCache under its instance ID.
            names = urlsplit(engine.url).netloc, await self._client.instance(engine.url)
            if any(name in found.unavailable for name in names):
                indexed.unavailable.add(engine)
            elif entries := [found.instances[name] for name in names if name and name in found.instances]:
                longest = max(entry.longest_matched for entry in entries)
                in_memory = max(entry.cpu for entry in entries)
                indexed.hits[engine] = Hit(longest, in_memory)
                engine.is_in_index = True
        if indexed.hits:
            self._unmatched = 0
        elif found.instances and await self._could_be_among(engines, found):
            self._note_unmatched(engines, found)
            return replace(indexed, result="unmatched")
        return indexed

    async def _could_be_among(self, engines: list[Engine], found: Query) -> bool:
        """Reports whether a prompt's holder could be one of these engines under another name.

        If it could not, the holder serves another model or another router.
        """
        instances = {await self._client.instance(engine.url) for engine in engines if not engine.is_in_index}
        if None in instances:  # kvctrl knows no instance at an engine's address.
            return True
        # If a holder's name leads to the same instance as an engine's URL, the pod map has a wrong port.
        holders = [await self._client.instance(name) for name in found.instances]
        return not instances.isdisjoint(holders)

    def _note_unmatched(self, engines: list[Engine], found: Query) -> None:
        self._unmatched += 1
        if self._unmatched == UNMATCHED_LOOKUPS:
            self._warnings.log(
                "kvctrl found a prompt on %s, which matches none of the router's engines (%s). Compare their addresses with those in "
                "`kvctrld instances`: an engine with a second network card may have registered another address than the router uses. "
                "Such engines need a pod map (--kv-events-map), as do those that share an IP address or are listed by host name. "
                "Also, KVCTRL_ADDR must use port 9000 for in-process engines, and 9300 for MP servers",
                next(iter(found.instances)), ", ".join(engine.url for engine in engines))

    async def _await_recovery(self, model: str) -> None:
        while not (await self._client.query([0], model)).replica:
            await asyncio.sleep(OUTAGE_RETRY)
        self._failures = 0
