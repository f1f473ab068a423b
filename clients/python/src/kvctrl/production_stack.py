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
from collections import defaultdict
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import httpx
from vllm_router.routers import routing_logic

from . import AsyncClient
from ._routing.attempt import Attempt
from ._routing.choice import Facts, alive, cheapest, eligible, expected_hits, holds_previous_turn, preferring
from ._routing.engine import Engine
from ._routing.forwarding import announce, observed
from ._routing.index import Index, Indexed
from ._routing.load import Hit, Untracked
from ._routing.media import before_media, has_embeddings
from ._routing.metrics import Collector, Counts
from ._routing.prompt import Prompt
from ._routing.scope import Adapters, Scope
from ._routing.sharing import SharedPrefixes
from ._routing.tokenizer import Tokenizer
from ._trust import trusted

ROUTING_LOGIC = "kvaware"
DEFAULT_THRESHOLD = 2000  # the router's default for --kv-aware-threshold

# In seconds:
DEFAULT_DEADLINE = 0.2
ALIVE_FOR = 10.0  # how long a response from an engine overrides kvctrl's suspicion
FORGET_AFTER = 3600.0  # how long an engine is remembered after the router last offered it


@dataclass
class Routing:
    """What the attempts of one request share."""

    facts: Facts
    engines: list[Engine]  # that may get the request, and have not had it yet
    attempts: int = 0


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
        replicas = os.environ["KVCTRL_ADDR"]
        key = os.getenv("KVCTRL_TOKEN") or os.getenv("LMCACHE_API_KEY")
        deadline = float(os.getenv("KVCTRL_DEADLINE", DEFAULT_DEADLINE))
        self._replicas = http_client(trusted() if "https:" in replicas.lower() else True)
        self.engines = http_client()
        hedge_after = DEFAULT_DEADLINE / 10
        client = AsyncClient(replicas, api_key=key, deadline=deadline, hedge_after=hedge_after, http=self._replicas)
        self.index = Index(client)
        self.tokenizer = Tokenizer(self.engines, deadline)
        self.adapters = Adapters(self.engines)
        self._fleet: dict[str, Engine] = {}
        self._prefixes: defaultdict[str, SharedPrefixes] = defaultdict(SharedPrefixes)  # by model
        self._loop: asyncio.AbstractEventLoop | None = None
        self.max_instance_failover_reroute_attempts = 0  # The router sets it.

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

    async def route_request(
        self, endpoints: list[Any], engine_stats: Any, request_stats: Any, request: Any, request_json: dict[str, Any]
    ) -> str:
        """Returns the URL of an engine. To fail over, the router calls it again with the same request and fewer endpoints."""
        self._loop = asyncio.get_running_loop()
        urls = {endpoint.url for endpoint in endpoints}
        routing: Routing | None = getattr(request, "kvctrl_routing", None)
        if routing is None or urls.issuperset(engine.url for engine in routing.facts.offered):
            routing = await self._gather(endpoints, request_stats, request, request_json)
            request.kvctrl_routing = routing
        engines = routing.engines or [engine for engine in routing.facts.offered if engine.url in urls]
        chosen, hits = await self._choose(engines, routing.facts, request_stats)
        announce(request, self._begin(routing, chosen, hits))
        return chosen.url

    async def _gather(self, endpoints: list[Any], request_stats: Any, request: Any, body: dict[str, Any]) -> Routing:
        """Finds out what is known about a new request. The body of a form, such as a transcription, is empty."""
        untracked = self._track(endpoints, request_stats)  # The statistics are current only until the first await.
        engines = await self._without_silent(list(untracked))
        scope = await self._scope(alive(engines), request, body)
        prompt = Prompt.of(body, scope)
        session = self.extract_session_id(request, body)
        known = max(engine.history.known(prompt.blocks) for engine in engines)
        shared = self._prefixes[body.get("model", "")].note(prompt.blocks, known, len(engines))
        facts = Facts(prompt, prompt.estimated_tokens, Indexed("skipped"), shared, untracked, session, self.threshold)
        if self.index.is_down:
            facts = replace(facts, indexed=Indexed("failed"))
        elif await self._needs_lookup(engines, facts, scope, body):
            facts = await self._look_up(engines, facts, scope, endpoints, request, body)
        self.counts.lookups[facts.indexed.result] += 1
        return Routing(facts, without_unavailable(engines, facts.indexed, prompt))

    def _track(self, endpoints: list[Any], request_stats: Any) -> dict[Engine, Untracked]:
        """Starts to track the engines that are new, and returns the requests on each that the wrapper does not know."""
        now = current_time()
        untracked = {}
        for endpoint in endpoints:
            if endpoint.url not in self._fleet:
                self._fleet = {
                    url: engine for url, engine in self._fleet.items() if now - engine.offered_at < FORGET_AFTER
                }
                self._fleet[endpoint.url] = Engine(endpoint.url, self.engines)
            engine = self._fleet[endpoint.url]
            engine.offered_at = now
            untracked[engine] = engine.load.untracked(request_stats.get(endpoint.url))
        return untracked

    async def _without_silent(self, engines: list[Engine]) -> list[Engine]:
        """Omits the engines that neither kvctrl nor the wrapper hears from. A suspect may only be cut off from kvctrl."""
        now = current_time()
        heard = []
        for engine in engines:
            is_suspect = await self.index.is_suspect(engine.url)
            if is_suspect or engine.is_down:
                engine.check(now)  # Routing checks only the engine that it chooses, so an avoided one must be checked here.
            if not is_suspect or engine.has_responded_since(now - ALIVE_FOR):
                heard.append(engine)
        return heard or engines

    async def _scope(self, engines: list[Engine], request: Any, body: dict[str, Any]) -> Scope:
        # For MP servers, kvctrl's pod map translates the names of adapters.
        if "model" not in body or await self.index.has_mp_servers():
            return Scope.of(body)
        adapter_tag = await self.adapters.tag(body["model"], engines, request.headers.get("authorization"))
        return Scope.of(body, adapter_tag)

    async def _needs_lookup(self, engines: list[Engine], facts: Facts, scope: Scope, body: dict[str, Any]) -> bool:
        """Reports whether a lookup could change the choice. It could not if a conversation stays where its previous turn went."""
        if has_embeddings(body):
            return False
        if await self.index.can_name_unavailable():
            return True
        if not scope.is_valid and not await self.index.has_mp_servers():
            return False
        now = current_time()
        holders = {engine for engine in engines if holds_previous_turn(engine, facts.prompt, now)}
        if not holders:
            return True
        best, _ = self._best(engines, facts, now)
        return not holders.issuperset(best)

    async def _look_up(
        self,
        engines: list[Engine],
        facts: Facts,
        scope: Scope,
        endpoints: list[Any],
        request: Any,
        body: dict[str, Any],
    ) -> Facts:
        text_only = before_media(body)
        tokens = await self.tokenizer.tokens(alive(engines), request, text_only, facts.prompt_tokens)
        if not tokens:
            return replace(facts, indexed=Indexed("no_tokens"))
        model, adapter = model_and_adapter(endpoints, body["model"])
        indexed = await self.index.look_up(engines, tokens, model, adapter, scope)
        # If the prompt has media, the tokens cover only the text before them, so the estimate may be closer.
        prompt_tokens = len(tokens) if text_only is body else max(len(tokens), facts.prompt_tokens)
        return replace(facts, indexed=indexed, prompt_tokens=prompt_tokens)

    async def _choose(self, engines: list[Engine], facts: Facts, request_stats: Any) -> tuple[Engine, dict[Engine, Hit]]:
        """Chooses an engine that has just passed a health check. A dead one would attract requests by being idle."""
        checked: set[Engine] = set()
        while True:
            now = current_time()
            best, hits = self._best(engines, facts, now)
            chosen = at_url(best, self._qps_routing(best, request_stats))
            check = None if chosen in checked or chosen.is_down else chosen.check(now)
            if not check:
                return chosen, hits
            checked.add(chosen)
            await asyncio.wait([check])  # Other requests are routed meanwhile, so the choice is made again.

    def _best(self, engines: list[Engine], facts: Facts, now: float) -> tuple[list[Engine], dict[Engine, Hit]]:
        """Returns the cheapest of the eligible engines, and the hits of them all."""
        candidates = eligible(engines, facts, now)
        home = self._session_engine(candidates, facts.session)
        hits = expected_hits(facts, candidates, home, now)
        return cheapest(facts, hits, home), hits

    def _begin(self, routing: Routing, chosen: Engine, hits: dict[Engine, Hit]) -> Attempt:
        facts = routing.facts
        if not routing.attempts:
            if facts.indexed.result == "ok":
                source = "index"
            elif any(hit.tokens for hit in hits.values()):
                source = "history"
            else:
                source = "none"
            self.counts.requests[source] += 1
        for engine in routing.engines:
            engine.load.decay(len(routing.engines))
        routing.engines = [engine for engine in routing.engines if engine is not chosen]
        routing.attempts += 1
        can_fail_over = (routing.attempts <= self.max_instance_failover_reroute_attempts and not facts.prompt.continues_stored
                         and any(not engine.is_down for engine in routing.engines))
        return Attempt(chosen, facts.prompt, round(hits[chosen].work(facts.prompt_tokens)), can_fail_over)

    def _session_engine(self, engines: list[Engine], session: Any) -> Engine | None:
        if not session:
            return None
        self._update_hash_ring(engines)
        return at_url(engines, self.hash_ring.get_node(session))


def current_time() -> float:
    return asyncio.get_running_loop().time()


def at_url(engines: list[Engine], url: str) -> Engine:
    return next(engine for engine in engines if engine.url == url)


def without_unavailable(engines: list[Engine], indexed: Indexed, prompt: Prompt) -> list[Engine]:
    """Omits the engines that the prompt would crash, unless it would crash all of them.

    Their histories forget the prompt too, so that it does not reach them if a later lookup fails.
    """
    for engine in engines:
        if engine in indexed.unavailable:
            engine.history.forget(prompt.blocks)
    return preferring(engines, lambda engine: engine not in indexed.unavailable)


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

    from ._routing.request_stats import AbortAwareMonitor

    # Without failover, requests fail while an engine drains. The user's own flag comes later, and takes precedence.
    sys.argv.insert(1, "--max-instance-failover-reroute-attempts=1")
    args = parse_args()
    if args.routing_logic != ROUTING_LOGIC:
        raise SystemExit(f"the routing logic {args.routing_logic} would ignore kvctrl: use --routing-logic {ROUTING_LOGIC} (with Helm, routingLogic)")
    if "KVCTRL_ADDR" not in os.environ:
        raise SystemExit("set KVCTRL_ADDR to the URLs of kvctrl's replicas, such as http://10.0.0.1:9000,http://10.0.0.2:9000")
    if args.static_backend_health_checks:
        raise SystemExit("remove --static-backend-health-checks: it drops engines that are busy or need an API key, "
                         "and the wrapper has its own checks")

    # The router has no plugin interface, so its classes are replaced before its other modules import them.
    routing_logic.KvawareRouter = KvctrlRouter  # type: ignore[misc]
    request_stats.RequestStatsMonitor = AbortAwareMonitor  # type: ignore[misc]
    # The router omits this argument when it reloads its dynamic configuration, which would turn failover off.
    routing_logic.initialize_routing_logic = partial(
        routing_logic.initialize_routing_logic, max_instance_failover_reroute_attempts=args.max_instance_failover_reroute_attempts)
    from vllm_router.app import app
    from vllm_router.app import main as run_router
    from vllm_router.services.request_service import request as request_service

    request_service.process_request = observed(request_service.process_request)
    REGISTRY.register(Collector(lambda: getattr(app.state.router, "counts", Counts())))
    run_router()


if __name__ == "__main__":
    main()
