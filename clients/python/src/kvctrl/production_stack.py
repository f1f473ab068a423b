"""Runs production-stack's router with routing based on kvctrl.

Start it with `python -m kvctrl.production_stack --routing-logic kvaware` and the router's usual arguments.
"""

from __future__ import annotations

import asyncio
import importlib.util
import math
import os
import ssl
import sys
from typing import Any

import httpx
from vllm_router.routers import routing_logic

from . import AsyncClient
from ._routing.choice import Facts, can_do_without_index, cheapest, expected_hits
from ._routing.engine import Engine
from ._routing.index import Index, Indexed
from ._routing.load import Snapshot
from ._routing.media import before_media, has_embeddings
from ._routing.metrics import Collector, Counts
from ._routing.prompt import Prompt
from ._routing.scope import Adapters, Scope
from ._routing.tokenizer import Tokenizer
from ._trust import trusted

ROUTING_LOGIC = "kvaware"
DEFAULT_THRESHOLD = 2000  # the router's default for --kv-aware-threshold

# In seconds:
DEFAULT_DEADLINE = 0.2
ALIVE_FOR = 10.0  # how long a response from an engine overrides kvctrl's suspicion
FORGET_AFTER = 3600.0  # how long an engine is remembered after the router last offered it


class KvctrlRouter(routing_logic.KvawareRouter):
    """Chooses an engine by its cache and its load.

    It must be a subclass, because the router passes the request's body only to the classes that it knows.
    """

    def __init__(self, session_key: str | None = None, kv_aware_threshold: int | None = None, **controller_settings: Any) -> None:
        # The constructor of the base class would create LMCache's controller.
        self.session_key = session_key
        self.threshold = explicit_threshold(kv_aware_threshold)
        self.hash_ring = routing_logic.HashRing()
        self.counts = Counts()
        replicas, key = os.environ["KVCTRL_ADDR"], os.getenv("KVCTRL_TOKEN") or os.getenv("LMCACHE_API_KEY")
        deadline = float(os.getenv("KVCTRL_DEADLINE", DEFAULT_DEADLINE))
        self._replicas = http_client(trusted() if "https:" in replicas.lower() else True)
        self.engines = http_client()
        self.index = Index(AsyncClient(replicas, api_key=key, deadline=deadline, hedge_after=DEFAULT_DEADLINE / 10, http=self._replicas))
        self.tokenizer = Tokenizer(self.engines, deadline)
        self.adapters = Adapters(self.engines)
        self._fleet: dict[str, Engine] = {}
        self._loop: asyncio.AbstractEventLoop | None = None

    def start_kv_manager(self) -> None:
        """Does nothing, because kvctrl replaces the embedded controller."""

    def close(self) -> None:
        """Ends the background tasks and connections. The router also calls it from other threads."""
        if self._loop and not self._loop.is_closed():
            asyncio.run_coroutine_threadsafe(self.aclose(), self._loop)

    async def aclose(self) -> None:
        for engine in self._fleet.values():
            engine.close()
        self.adapters.close()
        await self.index.aclose()
        await self._replicas.aclose()
        await self.engines.aclose()

    async def route_request(self, endpoints: list[Any], engine_stats: Any, request_stats: Any, request: Any, request_json: dict[str, Any]) -> str:
        self._loop = asyncio.get_running_loop()
        snapshots = self._snapshots(endpoints, request_stats)  # The statistics are current only until the first await.
        engines = await self._without_silent(list(snapshots))
        scope = await self._scope(alive(engines), request, request_json)
        prompt, session = Prompt.of(request_json, scope), self.extract_session_id(request, request_json)
        if self.index.is_down:
            indexed, tokens = Indexed("failed"), prompt.estimated_tokens
        elif await self._can_skip_lookup(alive(engines), prompt, scope, session, request_json):
            indexed, tokens = Indexed("skipped"), prompt.estimated_tokens
        else:
            indexed, tokens = await self._look_up(engines, prompt, scope, endpoints, request, request_json)
        self.counts.lookups[indexed.result] += 1
        if indexed.unavailable:
            engines = without_unavailable(engines, indexed, prompt)
        return await self._choose(engines, Facts(prompt, tokens, indexed, snapshots, session, self.threshold), request_stats)

    def _snapshots(self, endpoints: list[Any], request_stats: Any) -> dict[Engine, Snapshot]:
        """Returns the current load of each engine, and starts to track those that are new."""
        now, snapshots = current_time(), {}
        for endpoint in endpoints:
            if endpoint.url not in self._fleet:
                self._fleet = {url: engine for url, engine in self._fleet.items() if now - engine.offered_at < FORGET_AFTER}
                self._fleet[endpoint.url] = Engine(endpoint.url, self.engines)
            engine, stats = self._fleet[endpoint.url], request_stats.get(endpoint.url)  # There are none before its first request.
            engine.offered_at = now
            snapshots[engine] = Snapshot(getattr(stats, "in_prefill_requests", 0), getattr(stats, "in_decoding_requests", 0), engine.load.routed)
        return snapshots

    async def _without_silent(self, engines: list[Engine]) -> list[Engine]:
        """Omits the engines that neither kvctrl nor the wrapper hears from. A suspect may only be cut off from kvctrl."""
        now, heard = current_time(), []
        for engine in engines:
            is_suspect = await self.index.is_suspect(engine.url)
            if is_suspect or engine.is_down:
                engine.check(now)  # No request would be routed to it, and so have it checked.
            if not is_suspect or engine.has_responded_since(now - ALIVE_FOR):
                heard.append(engine)
        return heard or engines

    async def _scope(self, engines: list[Engine], request: Any, body: dict[str, Any]) -> Scope:
        if await self.index.has_mp_servers():  # kvctrl's pod map translates the names of their adapters.
            return Scope.of(body)
        return Scope.of(body, await self.adapters.tag(body["model"], engines, request.headers.get("authorization")))

    async def _can_skip_lookup(self, engines: list[Engine], prompt: Prompt, scope: Scope, session: Any, body: dict[str, Any]) -> bool:
        if has_embeddings(body):
            return True
        if await self.index.can_name_unavailable():
            return False
        return can_do_without_index(engines, prompt, session, current_time()) or not (scope.is_valid or await self.index.has_mp_servers())

    async def _look_up(
        self, engines: list[Engine], prompt: Prompt, scope: Scope, endpoints: list[Any], request: Any, body: dict[str, Any]
    ) -> tuple[Indexed, int]:
        """Looks a prompt up in kvctrl. It also returns the prompt's length in tokens."""
        text_only = before_media(body)
        tokens = await self.tokenizer.tokens(alive(engines), request, text_only, prompt.estimated_tokens)
        if not tokens:
            return Indexed("no_tokens"), prompt.estimated_tokens
        indexed = await self.index.look_up(engines, tokens, *model_and_adapter(endpoints, body["model"]), scope)
        return indexed, len(tokens) if text_only is body else max(len(tokens), prompt.estimated_tokens)

    async def _choose(self, engines: list[Engine], facts: Facts, request_stats: Any) -> str:
        """Chooses an engine that has just passed a health check, and records the request. A dead engine would attract requests by being idle."""
        checked: set[Engine] = set()
        while True:
            now, candidates = current_time(), alive(engines)
            home = self._session_engine(candidates, facts.session)
            hits = expected_hits(facts, candidates, home, now)
            chosen = self._fleet[self._qps_routing(cheapest(facts, hits, home), request_stats)]
            if chosen in checked or chosen.is_down or not (check := chosen.check(now)):
                break
            checked.add(chosen)
            await asyncio.wait([check])  # Other requests are routed meanwhile, so the choice is made again.

        for engine in candidates:
            engine.load.decay(len(candidates))
        chosen.load.add(hits[chosen].work(facts.prompt_tokens))
        chosen.history.add(facts.prompt.blocks, now)
        self.counts.requests["index" if facts.indexed.result == "ok" else "history" if any(hit.tokens for hit in hits.values()) else "none"] += 1
        return chosen.url

    def _session_engine(self, engines: list[Engine], session: Any) -> Engine | None:
        if not session:
            return None
        self._update_hash_ring(engines)
        return self._fleet[self.hash_ring.get_node(session)]


def current_time() -> float:
    return asyncio.get_running_loop().time()


def alive(engines: list[Engine]) -> list[Engine]:
    """Omits the engines that have failed their health check, unless all have."""
    return [engine for engine in engines if not engine.is_down] or engines


def without_unavailable(engines: list[Engine], indexed: Indexed, prompt: Prompt) -> list[Engine]:
    """Omits the engines that the prompt would crash, unless that is all. They also leave its history, in case the next lookup fails."""
    for engine in engines:
        if engine in indexed.unavailable:
            engine.history.forget(prompt.blocks)
    return [engine for engine in engines if engine not in indexed.unavailable] or engines


def http_client(verify: ssl.SSLContext | bool = True) -> httpx.AsyncClient:
    """Returns a client that ignores HTTP_PROXY, and leaves timeouts to its callers."""
    if not importlib.util.find_spec("aiohttp"):  # It comes with the router.
        return httpx.AsyncClient(verify=verify, timeout=None, trust_env=False)
    from ._routing.transport import AiohttpClient

    return AiohttpClient(verify)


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
    from prometheus_client import REGISTRY
    from vllm_router.parsers.parser import parse_args
    from vllm_router.stats import request_stats

    from ._routing.log import logger
    from ._routing.request_stats import AbortAwareMonitor

    args = parse_args()
    if args.routing_logic != ROUTING_LOGIC:
        raise SystemExit(f"the routing logic {args.routing_logic} would ignore kvctrl: use --routing-logic {ROUTING_LOGIC} (with Helm, routingLogic)")
    if "KVCTRL_ADDR" not in os.environ:
        raise SystemExit("set KVCTRL_ADDR to the URLs of kvctrl's replicas, such as http://10.0.0.1:9000,http://10.0.0.2:9000")
    if args.static_backend_health_checks:
        logger.warning("remove --static-backend-health-checks: it drops engines that are busy or need an API key, and the wrapper has its own checks")

    # The router has no plugin interface, so its classes are replaced before its other modules import them.
    routing_logic.KvawareRouter = KvctrlRouter  # type: ignore[misc]
    request_stats.RequestStatsMonitor = AbortAwareMonitor  # type: ignore[misc]
    from vllm_router.app import app
    from vllm_router.app import main as run_router

    REGISTRY.register(Collector(lambda: getattr(app.state.router, "counts", Counts())))
    run_router()


if __name__ == "__main__":
    main()
