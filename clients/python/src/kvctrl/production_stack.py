"""Runs production-stack's router with routing based on kvctrl.

Start it with `python -m kvctrl.production_stack --routing-logic kvaware` and the router's usual arguments.
"""

from __future__ import annotations

import logging
import math
import os
import sys
import time
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import urlsplit

import httpx
from vllm_router.routers import routing_logic

from . import AsyncClient, _prompts
from ._load import Hit, Load, Snapshot

logger = logging.getLogger("kvctrl")

DEFAULT_THRESHOLD = 2000  # the router's default for --kv-aware-threshold
SESSION_BONUS = 256  # The session's engine may have the end of the prompt on its GPU. This is worth less than a chunk.
TOKENIZE_ATTEMPTS = 2
UNMATCHED_LOOKUPS = 3  # consecutive lookups that name only unknown engines, after which a warning is logged

# In seconds:
TOKENIZE_TIMEOUT = 1.0
UNREACHABLE_FOR = 10.0  # how long an engine is avoided after a failed connection
ALIVE_FOR = 10.0  # how long a response from an engine overrides kvctrl's suspicion
FORGET_AFTER = 3600.0  # how long an engine is remembered after the router last offered it
WARNING_INTERVAL = 60.0


@dataclass
class Engine:
    """What the wrapper remembers about one of the router's endpoints. The times are monotonic."""

    load: Load = field(default_factory=Load)
    offered_at: float = -math.inf
    tokenized_at: float = -math.inf
    alive_until: float = -math.inf
    unreachable_until: float = -math.inf


class KvctrlRouter(routing_logic.KvawareRouter):
    """Chooses an engine by its cache and its load.

    It must be a subclass, because the router passes the request's body only to the classes that it knows.
    """

    def __init__(self, session_key: str | None = None, kv_aware_threshold: int | None = None, **controller_settings: Any) -> None:
        # The constructor of the base class would create LMCache's controller.
        self.session_key = session_key
        self.threshold = explicit_threshold(kv_aware_threshold)
        self.hash_ring = routing_logic.HashRing()
        key, deadline = os.getenv("KVCTRL_TOKEN") or os.getenv("LMCACHE_API_KEY"), float(os.getenv("KVCTRL_DEADLINE", "0.05"))
        self.kvctrl = AsyncClient(os.environ["KVCTRL_ADDR"], api_key=key, deadline=deadline)
        self.engines = httpx.AsyncClient(timeout=max(TOKENIZE_TIMEOUT, deadline), trust_env=False)  # ignores HTTP_PROXY
        self._fleet: dict[str, Engine] = {}
        self._unmatched = 0
        self._warned_at: dict[str, float] = {}

    def start_kv_manager(self) -> None:
        """Does nothing, because kvctrl replaces the embedded controller."""

    async def route_request(self, endpoints: list[Any], engine_stats: Any, request_stats: Any, request: Any, request_json: dict[str, Any]) -> str:
        # The statistics are current only until the first await.
        snapshots = {endpoint.url: self._snapshot(endpoint.url, request_stats.get(endpoint.url)) for endpoint in endpoints}
        # A dead engine would attract requests by being idle. Each check for one is ignored if all engines fail it.
        urls = self._reachable(list(snapshots))
        urls = [url for url in urls if url in engine_stats] or urls  # The router drops an engine when a scrape fails.
        tokens = _prompts.truncate(await self._tokenize(urls, request, request_json), request_json)
        urls = [url for url in urls if not await self._is_silent(url)] or urls
        hits = dict.fromkeys(urls, Hit())
        if tokens:
            model, adapter = model_and_adapter(endpoints, request_json["model"])
            hits = await self.held(urls, tokens, model, adapter, request_json.get("cache_salt"), _prompts.tags(request_json)) or hits
        hits = {url: hits[url] for url in self._reachable(list(hits))}

        candidates = [endpoint for endpoint in endpoints if endpoint.url in hits]
        cheapest = self._cheapest(hits, snapshots, len(tokens), self._session_engine(candidates, request, request_json))
        chosen: str = self._qps_routing([endpoint for endpoint in candidates if endpoint.url in cheapest], request_stats)
        for url in hits:
            self._fleet[url].load.decay(len(hits))
        self._fleet[chosen].load.add(hits[chosen].work(len(tokens)))
        return chosen

    def _cheapest(self, hits: dict[str, Hit], snapshots: dict[str, Snapshot], prompt_tokens: int, session_engine: str | None) -> set[str]:
        """Returns the engines with the lowest cost. Without a usable hit, a session stays on its engine."""
        longest = max(hit.tokens for hit in hits.values())
        if prompt_tokens - longest > self.threshold:
            hits, longest = dict.fromkeys(hits, Hit()), 0
        if session_engine and not longest:
            return {session_engine}
        costs = {url: self._fleet[url].load.cost(snapshots[url], hit, prompt_tokens, longest) for url, hit in hits.items()}
        if session_engine:
            costs[session_engine] -= SESSION_BONUS
        lowest = min(costs.values())
        return {url for url, cost in costs.items() if cost == lowest}

    def _session_engine(self, endpoints: list[Any], request: Any, request_json: dict[str, Any]) -> str | None:
        if not (session := self.extract_session_id(request, request_json)):
            return None
        self._update_hash_ring(endpoints)
        return self.hash_ring.get_node(session)

    def _snapshot(self, url: str, stats: Any) -> Snapshot:
        """Returns an engine's current load, and starts to track it if it is new. stats is None until its first request."""
        now = time.monotonic()
        if url not in self._fleet:
            self._fleet = {known: engine for known, engine in self._fleet.items() if now - engine.offered_at < FORGET_AFTER}
            self._fleet[url] = Engine()
        engine = self._fleet[url]
        engine.offered_at = now
        return Snapshot(getattr(stats, "in_prefill_requests", 0), getattr(stats, "in_decoding_requests", 0), engine.load.routed)

    async def _is_silent(self, url: str) -> bool:
        """Reports whether neither kvctrl nor the wrapper hears from an engine. A suspect may only be cut off from kvctrl."""
        return time.monotonic() >= self._fleet[url].alive_until and await self.kvctrl.is_suspect(url)

    def _reachable(self, urls: list[str]) -> list[str]:
        now = time.monotonic()
        return [url for url in urls if now >= self._fleet[url].unreachable_until] or urls

    async def _tokenize(self, urls: list[str], request: Any, request_json: dict[str, Any]) -> list[int]:
        """Returns the prompt's token IDs, or an empty list if they are unknown.

        The engines take turns, which doubles as a health check: one that has been avoided is the first to be asked.
        """
        body = _prompts.tokenize_request(request_json)
        if body is None:
            prompt = _prompts.first_prompt(request_json)
            return prompt if isinstance(prompt, list) else []
        headers = {"Authorization": request.headers.get("authorization", "")}
        for url in sorted(urls, key=lambda url: self._fleet[url].tokenized_at)[:TOKENIZE_ATTEMPTS]:
            engine = self._fleet[url]
            engine.tokenized_at = time.monotonic()
            try:
                response = (await self.engines.post(f"{url}/tokenize", json=body, headers=headers)).raise_for_status()
                engine.alive_until = time.monotonic() + ALIVE_FOR
                return list(response.json()["tokens"])
            except (httpx.HTTPError, KeyError, TypeError, ValueError) as e:
                if await self._is_down(url, e):
                    engine.unreachable_until = time.monotonic() + UNREACHABLE_FOR
                    self._warn("avoiding the unreachable engine %s: %r", url, e)
                    continue
                self._warn("%s did not tokenize a prompt: %s: %s", url, type(e).__name__, e)
                if not isinstance(e, httpx.NetworkError | httpx.RemoteProtocolError):  # Another engine would do no better.
                    break
        return []

    async def _is_down(self, url: str, error: Exception) -> bool:
        """Reports whether an error means that the engine is dead or frozen. A timeout may only be due to a long prompt."""
        if not isinstance(error, httpx.ReadTimeout | httpx.WriteTimeout):
            return isinstance(error, httpx.ConnectError | httpx.ConnectTimeout)
        try:
            return (await self.engines.get(f"{url}/health")).is_server_error
        except httpx.HTTPError:
            return True

    async def held(
        self, urls: list[str], tokens: list[int], model: str, adapter: str | None = None, salt: str | None = None, tags: dict[str, str] | None = None
    ) -> dict[str, Hit]:
        """Returns the hit of each engine, and omits those that cannot serve the prompt."""
        found = await self.kvctrl.query(tokens, model, lora_name=adapter, cache_salt=salt, tags=tags)
        if tags and not (found.instances or found.unavailable or found.error):  # MP servers before LMCache 0.5.8 ignore tags.
            found = await self.kvctrl.query(tokens, model, lora_name=adapter, cache_salt=salt)
        if found.error:
            self._warn("routing without cache information: %s", found.error)
        hits = {}
        for url in urls:
            pod, instance = urlsplit(url).netloc, await self.kvctrl.instance(url) or ""
            if pod not in found.unavailable and instance not in found.unavailable:
                reach = found.instances.get(pod) or found.instances.get(instance)
                hits[url] = Hit(reach.longest_matched, reach.cpu) if reach else Hit()
        if found.instances:
            self._unmatched = 0 if any(hit.tokens for hit in hits.values()) else self._unmatched + 1
            if self._unmatched == UNMATCHED_LOOKUPS:
                self._warn(
                    "kvctrl found a prompt on %s, which matches none of the available engines (%s). KVCTRL_ADDR must use port 9000 for "
                    "in-process engines, and 9300 for MP servers. Engines that share an IP address or are listed by host name need a "
                    "pod map (--kv-events-map)",
                    next(iter(found.instances)), ", ".join(urls))
        return hits

    def _warn(self, message: str, *arguments: object) -> None:
        """Logs each kind of warning at most once per WARNING_INTERVAL."""
        now = time.monotonic()
        if now - self._warned_at.get(message, -math.inf) >= WARNING_INTERVAL:
            self._warned_at[message] = now
            logger.warning(message, *arguments)


def explicit_threshold(value: int | None) -> float:
    """Returns --kv-aware-threshold if the user has set it, and otherwise infinity.

    The router's default would ignore the cache of a long conversation whenever a turn adds more than 2,000 tokens.
    """
    on_command_line = any(argument.startswith("--kv-aware-threshold") for argument in sys.argv)
    return value if value is not None and (value != DEFAULT_THRESHOLD or on_command_line) else math.inf


def model_and_adapter(endpoints: list[Any], name: str) -> tuple[str, str | None]:
    """Resolves a requested model. Only Kubernetes discovery knows the base model of a LoRA adapter."""
    for endpoint in endpoints:
        info = (getattr(endpoint, "model_info", None) or {}).get(name)
        if info and info.parent:
            return info.parent, name
    return name, None


def main() -> None:
    if "KVCTRL_ADDR" not in os.environ:
        raise SystemExit("set KVCTRL_ADDR to the URLs of kvctrl's replicas, such as http://10.0.0.1:9000,http://10.0.0.2:9000")
    from vllm_router.stats import request_stats

    from ._router_stats import AbortAwareMonitor

    # The router has no plugin interface, so its classes are replaced before its other modules import them.
    routing_logic.KvawareRouter = KvctrlRouter  # type: ignore[misc]
    request_stats.RequestStatsMonitor = AbortAwareMonitor  # type: ignore[misc]
    from vllm_router.app import main as run_router

    run_router()


if __name__ == "__main__":
    main()
