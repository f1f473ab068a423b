"""Runs the cases in testdata/patterns.json, which the CLI shares, in virtual time."""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import unittest
from collections import Counter
from pathlib import Path
from typing import Any

import httpx

import kvctrl
from fakes import VirtualTime, hangs

TABLE = json.loads((Path(__file__).resolve().parents[3] / "testdata" / "patterns.json").read_text())


def expand(names: list[str]) -> list[str]:
    expanded = []
    for name in names:
        prefix, _, count = name.partition(":")
        expanded += [f"{prefix}{i}" for i in range(int(count))] if count else [name]
    return expanded


async def resets(request: httpx.Request) -> httpx.Response:
    raise httpx.ReadError("connection reset")


async def proxy_error(request: httpx.Request) -> httpx.Response:
    return httpx.Response(502, text="Bad Gateway")


class Cluster:
    """The replicas n1 and n2 of one case."""

    def __init__(self, case: dict[str, Any]) -> None:
        self.case = case
        self.now = asyncio.get_running_loop().time
        names = expand(case["instances"])
        self.engines = [name for name in names if not name.startswith("mp")]
        self.servers = [name for name in names if name.startswith("mp")]
        self.requests: Counter[str] = Counter()
        self.ids: dict[str, set[str]] = {}
        self.recorded: dict[str, tuple[float, Any]] = {}
        self.admitted: Counter[int] = Counter()  # by second
        self.max_open = self.diagnoses = 0

    async def handle(self, request: httpx.Request) -> httpx.Response:
        url, body = request.url, json.loads(request.content or "{}")
        if url.port == 9300 and self.case.get("servers_port_closed"):
            raise httpx.ConnectError("connection refused")
        if (listing := self.read(url)) is not None:
            return httpx.Response(200, json=listing)
        if url.host == "n1" and self.case.get("first_replica") == "frozen":
            await hangs(request)
        if url.host == "n1" and self.case.get("first_replica") == "killed":
            raise httpx.ReadError("connection reset")
        if self.admitted[int(self.now())] == self.case.get("per_second"):
            return httpx.Response(429, json={"detail": "why", "code": "too_often"})
        self.admitted[int(self.now())] += 1
        if url.path.startswith("/cache/pins"):
            target = f"{request.method} {body.get('pin_id') or url.path.removeprefix('/cache/pins/')}"
        else:
            target = f"{body['instance_id']} {body.get('world_size') or re.sub('Local|Backend', '', body['location'])}"
        end, response = self.respond(target, body.get("event_id") or url.params["event_id"])
        await asyncio.sleep(end - self.now())
        return httpx.Response(response["http"], json=response["body"])

    def read(self, url: httpx.URL) -> Any:
        if url.path == "/admin/status":
            status = {"node_id": url.host, "cluster_id": "c", "leader": {"node_id": "n1"}, "ports": {"engines": 9000, "mp_servers": 9300}}
            return status | {"plane": "engines" if url.port == 9000 else "mp_servers", "workers": len(self.engines), "servers": len(self.servers)}
        if url.path == "/instances" and url.port == 9300:
            return {"instances": [{"instance_id": name, "ip": "", "http_port": 1} for name in self.servers]}
        if url.path == "/instances":
            worker = {"worker_id": 0, "ip": "", "liveness": "alive"}
            disk = [{"location": "LocalDiskBackend", "key_count": 1}]
            return {"instances": [{"instance_id": e, "workers": [worker | {"locations": disk * e.startswith("disk")}]}
                                  | ({"disk": {"persistent": True}} if e.startswith("restarted") else {}) for e in self.engines]}
        if url.path == "/directory/models":
            models = [model for model in self.case["models"] if url.params.get("cache_salt") in (None, model.get("cache_salt", ""))]
            return {"models": [model for model in models if url.params.get("model_name") in (None, model["model_name"])]}
        if url.path == "/directory/diagnose":
            return {"holders": self.case.get("holders", [])}
        if url.path == "/diagnose":
            self.diagnoses += 1
            return {"reasons": [{"code": "prefix_only", "detail": "the diagnosis", "advice": ""}]}
        return None

    def respond(self, target: str, event_id: str) -> tuple[float, Any]:
        """Returns a response, and when it is ready."""
        self.ids.setdefault(target, set()).add(event_id)
        if event_id in self.recorded:
            return self.recorded[event_id]
        scripted = self.case.get("responses", {})
        names = scripted.get(target) or scripted.get("*") or ["whole"]
        response = TABLE["responses"][names[min(self.requests[target], len(names) - 1)]]
        self.requests[target] += 1
        outcome = self.now() + response.get("seconds", 0.01), response
        if response["http"] == 200 or "status" in response["body"]:
            self.recorded[event_id] = outcome
            soon = self.now() + 1e-6  # asyncio can run a timer a nanosecond early.
            self.max_open = max(self.max_open, sum(end > soon for end, _ in self.recorded.values()))
        return outcome


class PatternTest(unittest.IsolatedAsyncioTestCase):
    async def test_cases(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        VirtualTime()
        for case in TABLE["cases"]:
            with self.subTest(case["name"]):
                await self.check(case)

    async def test_one_address_leads_away_from_a_lost_replica(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        VirtualTime()
        for port, fault in itertools.product((9000, 9300), (hangs, resets, proxy_error)):
            with self.subTest(port=port, fault=fault.__name__):
                cluster = Cluster({"instances": ["a", "mp-1"], "models": []})
                faults = {port: fault}

                async def handle(request: httpx.Request, faults: Any = faults, cluster: Cluster = cluster) -> httpx.Response:
                    response: httpx.Response = await faults.pop(request.url.port, cluster.handle)(request)
                    return response

                began = cluster.now()
                http = httpx.AsyncClient(transport=httpx.MockTransport(handle))
                async with http, kvctrl.AsyncClient("http://lb:9000", http=http) as client:
                    result = await client.delete("*", range(1024))
                self.assertEqual((result.error, {row.instance_id for row in result.results}), ("", {"a", "mp-1"}))
                self.assertLess(cluster.now() - began, 5)

    async def check(self, case: dict[str, Any]) -> None:
        cluster = Cluster(case)
        command, pattern = case["command"].split()
        began = cluster.now()
        http = httpx.AsyncClient(transport=httpx.MockTransport(cluster.handle))
        async with http, kvctrl.AsyncClient("http://n1:9000,http://n2:9000", http=http) as client:
            options = {"cache_salt": case.get("tenant"), "model_name": case.get("model"), "deadline": case.get("deadline", 120)}
            result = await getattr(client, command)(pattern, range(1024), **options)
        failed = {row.instance_id for row in result.results if row.error}
        self.assertEqual((failed, bool(result.error)), (set(expand(case.get("failed", []))), "failed" in case), result.error)
        said = " ".join([*(row.error for row in result.results), *result.warnings]).strip()
        if "says" in case:
            self.assertIn(case["says"], said)
        else:
            self.assertEqual(said, "")
        if "operations" in case:
            self.assertEqual({target: len(ids) for target, ids in cluster.ids.items()}, case["operations"])
        self.assertEqual(cluster.diagnoses, case.get("diagnoses", cluster.diagnoses))
        self.assertLessEqual(cluster.max_open, case.get("max_open", cluster.max_open))
        self.assertLessEqual(cluster.now() - began, case.get("max_seconds", 120))


if __name__ == "__main__":
    unittest.main()
