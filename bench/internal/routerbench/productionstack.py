"""Runs production-stack's routing logic and request statistics in routerbench's virtual time.

It reads the messages of productionstack.go, and answers each request with the index of an engine.
"""

import argparse
import asyncio
import inspect
import json
import os
import socket
from types import SimpleNamespace
from typing import Any

from vllm_router.routers.routing_logic import RoundRobinRouter, SessionRouter  # type: ignore[import-not-found]
from vllm_router.stats.request_stats import RequestStatsMonitor  # type: ignore[import-not-found]

from kvctrl import Query, Reach  # type: ignore[import-not-found]
from kvctrl.production_stack import DEFAULT_THRESHOLD, KvctrlRouter  # type: ignore[import-not-found]

SESSION_KEY = "x-session-id"
STATS_WINDOW = 60  # seconds; the router's default


class Lookups:
    """Replaces kvctrl's client, and returns the prefixes that came with the current request."""

    def __init__(self, addresses: list[str]) -> None:
        self.addresses = addresses
        self.cached: list[dict[str, int]] = []

    async def query(self, *_: object, **__: object) -> Query:
        return Query(instances={address: Reach(hit["disk"], 0, **hit) for address, hit in zip(self.addresses, self.cached) if hit["disk"]})

    async def instance(self, address: str) -> None:
        return None

    async def is_suspect(self, address: str) -> bool:
        return False


class LongestPrefixRouter(KvctrlRouter):
    """The wrapper of kvctrl 0.9.0: the longest prefix wins, unless it leaves more than the threshold uncached."""

    async def route_request(self, endpoints: list[Any], engine_stats: Any, request_stats: Any, request: Any, body: dict[str, Any]) -> Any:
        hits = await self.held([endpoint.url for endpoint in endpoints], body["prompt"], body["model"])
        best = max(hits.values())
        if best.tokens > 0 and best.tokens >= len(body["prompt"]) - DEFAULT_THRESHOLD:
            return self._qps_routing([endpoint for endpoint in endpoints if hits[endpoint.url] == best], request_stats)
        return self._session_engine(endpoints, request, body) or self._qps_routing(endpoints, request_stats)


POLICIES = {
    "wrapper": lambda: KvctrlRouter(SESSION_KEY, DEFAULT_THRESHOLD),
    "longest": lambda: LongestPrefixRouter(SESSION_KEY),
    "session": lambda: SessionRouter(SESSION_KEY),
    "roundrobin": RoundRobinRouter,
}


class Replica:
    """Does what the router's HTTP server does around its routing logic."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.router = POLICIES[args.policy]()
        self.router.kvctrl = self.lookups = Lookups([f"engine-{i}:8000" for i in range(args.engines)])
        self.urls = [f"http://{address}" for address in self.lookups.addresses]
        self.monitor = RequestStatsMonitor(STATS_WINDOW)
        self.open: dict[int, str] = {}  # the engine of each unfinished request
        self.prefilling: set[int] = set()

    async def route(self, message: dict[str, Any]) -> int:
        self.lookups.cached = message["cached"]
        request = SimpleNamespace(headers={SESSION_KEY: str(message["session"])} if self.args.sessions else {})
        arguments = [[SimpleNamespace(url=url) for url in self.urls], {}, self.monitor.get_request_stats(message["time"]), request]
        if inspect.iscoroutinefunction(self.router.route_request):
            url = await self.router.route_request(*arguments, {"model": "sim", "prompt": [0] * message["tokens"]})
        else:
            url = self.router.route_request(*arguments)
        self.monitor.on_new_request(url, message["id"], message["time"])
        self.open[message["id"]] = url
        self.prefilling.add(message["id"])
        return self.urls.index(url)

    def relay(self, message: dict[str, Any]) -> None:
        request_id, is_end = message["id"], message["event"] == "end"
        if request_id in self.prefilling and (is_end or not self.args.unstreamed):
            self.prefilling.remove(request_id)
            self.monitor.on_request_response(self.open[request_id], request_id, message["time"])
        if is_end:
            self.monitor.on_request_complete(self.open.pop(request_id), request_id, message["time"])


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("policy", choices=POLICIES)
    parser.add_argument("--connect", required=True, help="routerbench's address")
    parser.add_argument("--engines", required=True, type=int)
    parser.add_argument("--sessions", action="store_true", help="clients send session IDs")
    parser.add_argument("--unstreamed", action="store_true", help="the router sees a response only when it ends")
    args = parser.parse_args()
    os.environ["KVCTRL_ADDR"] = f"http://{args.connect}"  # required, but Lookups replaces the client
    replica = Replica(args)
    host, port = args.connect.split(":")
    with socket.create_connection((host, int(port))) as connection:
        for message in map(json.loads, connection.makefile()):
            if message["event"] == "request":
                connection.sendall(b"%d\n" % await replica.route(message))
            else:
                replica.relay(message)


if __name__ == "__main__":
    asyncio.run(main())
