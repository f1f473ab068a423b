"""What KvctrlRouter needs of production-stack's router, for tests where the real one is not installed."""

from __future__ import annotations

from typing import Any


class HashRing:
    def __init__(self) -> None:
        self.nodes: list[str] = []

    def get_node(self, key: str) -> str:
        return self.nodes[sum(key.encode()) % len(self.nodes)]


class KvawareRouter:
    session_key: str | None
    hash_ring: HashRing

    def _qps_routing(self, endpoints: list[Any], request_stats: dict[str, Any]) -> str:
        url: str = min(endpoints, key=lambda e: request_stats[e.url].qps if e.url in request_stats else -1).url
        return url

    def _update_hash_ring(self, endpoints: list[Any]) -> None:
        self.hash_ring.nodes = [endpoint.url for endpoint in endpoints]

    def extract_session_id(self, request: Any, request_json: dict[str, Any]) -> str | None:
        return request.headers.get(self.session_key) if self.session_key else None


def initialize_routing_logic(routing_logic: str, **settings: Any) -> KvawareRouter:
    raise NotImplementedError("only the real router starts the wrapper")
