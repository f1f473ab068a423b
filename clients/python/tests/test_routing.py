"""Tests the wrapper with the real router's modules if they are installed, and otherwise with a stand-in."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import logging
import os
import sys
import time
import unittest
from collections import Counter
from types import SimpleNamespace
from typing import Any
from unittest import mock

import httpx

from fakes import Fleet

if importlib.util.find_spec("vllm_router") is None:
    sys.path.append(os.path.join(os.path.dirname(os.path.abspath(__file__)), "stand_in"))

from kvctrl import production_stack
from kvctrl._router_stats import AbortAwareMonitor
from kvctrl.production_stack import KvctrlRouter

logging.getLogger("kvctrl").addHandler(logging.NullHandler())

CHAT = {"messages": [{"role": "user", "content": "hello"}]}


def url(engine: str) -> str:
    return f"http://{engine}:8000"


def hit(tokens: int, on_disk: int = 0) -> dict[str, int]:
    return {"longest_matched": tokens, "gpu": 0, "cpu": tokens - on_disk, "disk": tokens}


class RouterTest(unittest.IsolatedAsyncioTestCase):
    """A router with the engines a, b and c, which are idle and have empty caches."""

    def setUp(self) -> None:
        self.endpoints = [SimpleNamespace(url=url(name)) for name in "abc"]
        self.stats = {url(name): SimpleNamespace(qps=0, in_prefill_requests=0, in_decoding_requests=0) for name in "abc"}
        self.prompt_tokens = 5000
        self.found: dict[str, Any] = {}
        self.status = 200  # of /query
        self.scraped, self.suspect, self.unavailable, self.dead = "abc", "", "", ""
        self.frozen = self.slow = ""
        self.queries: list[Any] = []
        self.tokenized: Any = None
        self.start()

    def start(self, threshold: int | None = 2000) -> None:
        self.router = object.__new__(KvctrlRouter)  # The real base class is a singleton.
        with mock.patch.dict(os.environ, KVCTRL_ADDR="http://replica"), mock.patch.object(httpx, "AsyncClient"):
            KvctrlRouter.__init__(self.router, session_key="x-user", kv_aware_threshold=threshold, lmcache_controller_port=9000)
        self.router.start_kv_manager()
        self.router.kvctrl = Fleet(replica=self.replica).client()
        self.router.engines = httpx.AsyncClient(transport=httpx.MockTransport(self.engine))
        self.addAsyncCleanup(self.router.kvctrl.aclose)

    async def replica(self, request: httpx.Request) -> httpx.Response:
        if request.url.path == "/instances":
            workers = [{"ip": name, "port": 1, "liveness": "suspect" if name in self.suspect else "alive"} for name in "abc"]
            return httpx.Response(200, json={"instances": [{"instance_id": worker["ip"], "workers": [worker]} for worker in workers]})
        self.queries.append(json.loads(request.content))
        found = {} if "tags" in self.queries[-1] else self.found
        return httpx.Response(self.status, json={"instances": found, "unavailable": list(self.unavailable)})

    async def engine(self, request: httpx.Request) -> httpx.Response:
        if request.url.host in self.dead:
            raise httpx.ConnectError("connection refused")
        if request.url.host in self.frozen or (request.url.host in self.slow and request.url.path == "/tokenize"):
            raise httpx.ReadTimeout("timed out")
        if request.url.path == "/health":
            return httpx.Response(200)
        self.tokenized = json.loads(request.content)
        return httpx.Response(200, json={"tokens": list(range(self.prompt_tokens))}) if self.prompt_tokens else httpx.Response(404)

    async def route(self, body: dict[str, Any] = CHAT, user: str = "") -> str:
        scraped, request = {url(name): object() for name in self.scraped}, SimpleNamespace(headers={"x-user": user})
        return httpx.URL(await self.router.route_request(self.endpoints, scraped, self.stats, request, {"model": "llama"} | body)).host

    async def spread(self, requests: int = 9, user: str = "") -> Counter[str]:
        """Routes requests that do not overlap, and counts them by engine."""
        return Counter([await self.route(user=user) for _ in range(requests)])


class CostTest(RouterTest):
    async def test_idle_fleet_uses_the_best_cache(self) -> None:
        for name, found in {
            "longest prefix": {"a": hit(4096), "c": hit(4352)},
            "pod map": {"c:8000": hit(4096)},
            "unknown holder": {"c": hit(4096), "z": hit(4352)},
            "memory before disk": {"a": hit(4096, on_disk=4096), "c": hit(4096)},
            "long new turn": {"c": hit(1024)},
        }.items():
            with self.subTest(name):
                self.start()
                self.found = found
                self.assertEqual(await self.route(), "c")

    async def test_leaves_a_cache_only_under_heavy_load(self) -> None:
        self.found = {"c": hit(4096)}
        for prefilling, decoding, want in (1, 8, "c"), (4, 0, "a"), (0, 40, "a"):
            with self.subTest(prefilling=prefilling, decoding=decoding):
                self.start()
                self.stats[url("c")] = SimpleNamespace(qps=0, in_prefill_requests=prefilling, in_decoding_requests=decoding)
                self.assertEqual(await self.route(), want)

    async def test_queue_is_measured_in_tokens(self) -> None:
        self.found = {"c": hit(4096)}
        self.assertEqual(await self.route({"prompt": [1] * 50_000}), "c")
        self.stats[url("c")].in_prefill_requests = 1
        self.assertEqual(await self.route(), "a")
        self.stats[url("c")].in_prefill_requests = 0
        self.assertEqual(await self.route(), "c")

    async def test_burst_is_spread_before_the_statistics_change(self) -> None:
        self.found = {"c": hit(1024)}
        counts = Counter(await asyncio.gather(*(self.route() for _ in range(30))))
        self.assertLessEqual(max(counts.values()), 13, counts)

    async def test_system_prompt_does_not_keep_light_traffic_on_one_engine(self) -> None:
        self.prompt_tokens, self.found = 2012, {"c": hit(512)}
        self.assertEqual(set(await self.spread(30)), set("abc"))

    async def test_lone_conversation_stays_on_its_engine(self) -> None:
        for length in range(300, 3000, 50):
            self.prompt_tokens, self.found = length + 50, {"c": hit(length // 256 * 256)}
            self.assertEqual(await self.route(), "c", f"at {length} tokens")

    async def test_explicit_threshold_ignores_short_hits(self) -> None:
        self.found = {"c": hit(1024)}
        for threshold, argv, want in (10, [], "a"), (4000, [], "c"), (2000, ["--kv-aware-threshold=2000"], "a"), (None, [], "c"):
            with self.subTest(threshold=threshold), mock.patch.object(sys, "argv", argv):
                self.start(threshold)
                self.assertEqual(await self.route(), want)

    async def test_session_decides_unless_another_cache_is_better(self) -> None:
        (home,) = await self.spread(user="ann")
        self.start()
        self.found = dict.fromkeys("abc", hit(256))
        self.stats[url(home)].qps = 1
        self.assertEqual(await self.route(user="ann"), home)
        del self.found[home]
        self.assertNotEqual(await self.route(user="ann"), home)


class FailureTest(RouterTest):
    async def test_idle_engine_that_cannot_serve_is_avoided(self) -> None:
        for sign, engines in {"frozen": "a", "unavailable": "a", "dead": "a", "scraped": "bc"}.items():
            with self.subTest(sign):
                self.setUp()
                setattr(self, sign, engines)
                for name in "bc":
                    self.stats[url(name)].in_prefill_requests = 10
                self.assertEqual(set(await self.spread()), set("bc"))
                self.assertNotIn("a", [await self.route(user=f"user-{i}") for i in range(9)])

    async def test_suspect_is_avoided_until_it_responds(self) -> None:
        self.suspect = "a"
        self.assertEqual({await self.route({"prompt": [1]}) for _ in range(9)}, set("bc"))
        self.assertIn("a", await self.spread())

    async def test_engine_that_tokenizes_slowly_keeps_its_conversations(self) -> None:
        self.slow, self.found = "a", {"a": hit(4096)}
        await self.route()
        self.assertEqual(await self.route(), "a")

    async def test_check_that_all_engines_fail_is_ignored(self) -> None:
        for sign, engines in {"frozen": "abc", "unavailable": "abc", "dead": "abc", "scraped": ""}.items():
            with self.subTest(sign):
                self.setUp()
                setattr(self, sign, engines)
                self.assertEqual(set(await self.spread()), set("abc"))

    async def test_unreachable_engine_is_checked_before_it_is_used_again(self) -> None:
        self.found = {"a": hit(4096), "c": hit(2048)}
        for minutes, (dead, want) in enumerate([("a", "c"), ("a", "c"), ("", "a")]):
            self.dead = dead
            clock = SimpleNamespace(monotonic=lambda minutes=minutes: time.monotonic() + 60 * minutes)
            with mock.patch.object(production_stack, "time", clock):
                self.assertEqual(await self.spread(3), {want: 3}, f"after {minutes} minutes")

    async def test_failures_fall_back_to_load_and_sessions_with_one_warning(self) -> None:
        for setting, value, warning in ("status", 401, "401"), ("prompt_tokens", 0, "did not tokenize"), ("found", {"z": hit(256)}, "port 9000"):
            with self.subTest(warning):
                self.setUp()
                setattr(self, setting, value)
                with self.assertLogs("kvctrl", "WARNING") as logs:
                    self.assertEqual(await self.spread(), dict.fromkeys("abc", 3))
                    self.assertEqual(len(await self.spread(user="ann")), 1)
                self.assertEqual([warning in line for line in logs.output], [True], logs.output)

    async def test_malformed_requests_are_left_to_the_engine(self) -> None:
        values: list[Any] = [None, 7, "x", [], [[]], [None], {"x": 1}]
        for name in "prompt", "messages", "chat_template_kwargs", "kv_transfer_params", "cache_salt", "truncate_prompt_tokens":
            for value in values:
                with self.subTest(name, value=value):
                    self.assertIn(await self.route(({} if name == "prompt" else CHAT) | {name: value}), "abc")


class PromptTest(RouterTest):
    async def test_tokenize_request(self) -> None:
        options = CHAT | {"tools": [{"type": "function"}], "chat_template": "t", "add_generation_prompt": False, "continue_final_message": True}
        reasoning = {"reasoning_effort": "low", "documents": [{"text": "d"}]}
        cases: list[tuple[Any, Any]] = [
            (options | {"stream": True, "cache_salt": "s"}, options),
            (CHAT | reasoning | {"chat_template_kwargs": {"x": 1}}, CHAT | {"chat_template_kwargs": reasoning | {"x": 1, "enable_thinking": True}}),
            ({"prompt": ["one", "two"], "add_special_tokens": False}, {"prompt": "one", "add_special_tokens": False}),
        ]
        for body, want in cases:
            with self.subTest(body=body):
                await self.route(body)
                self.assertEqual(self.tokenized, want | {"model": "llama"})

    async def test_query(self) -> None:
        self.endpoints[0].model_info = {"sql": SimpleNamespace(parent="llama")}
        cases: list[tuple[Any, Any]] = [
            ({"prompt": [[7, 8, 9], [1]]}, {}),
            ({"cache_salt": "tenant"}, {"cache_salt": "tenant"}),
            ({"model": "sql"}, {"lora_name": "sql"}),
            ({"kv_transfer_params": {"lmcache.tag.team": "x", "lmcache.ttl": 1}}, {"tags": {"team": "x"}}),
            ({"truncate_prompt_tokens": 2}, {"token_ids": [8, 9]}),
            ({"truncate_prompt_tokens": 2, "truncation_side": "right"}, {"token_ids": [7, 8]}),
        ]
        for body, want in cases:
            with self.subTest(body=body):
                self.queries.clear()
                await self.route({"prompt": [7, 8, 9]} | body)
                self.assertEqual(self.queries[0], {"model_name": "llama", "token_ids": [7, 8, 9]} | want)

    async def test_tagged_request_finds_a_server_that_ignores_tags(self) -> None:
        self.found = {"c": hit(4096)}
        self.assertEqual(await self.route(CHAT | {"kv_transfer_params": {"lmcache.tag.team": "x"}}), "c")


class MonitorTest(unittest.IsolatedAsyncioTestCase):
    async def test_request_is_counted_until_it_ends_in_any_way(self) -> None:
        monitor = AbortAwareMonitor(60)
        new, respond, complete = monitor.on_new_request, monitor.on_request_response, monitor.on_request_complete

        async def handle(*steps: Any) -> None:
            for step in steps:
                step("a", "the same ID", 1)

        await handle(new, respond, new)  # These two stay open.
        for name, steps in {"failed": [new], "canceled": [new, respond], "empty": [new, complete], "complete": [new, respond, complete]}.items():
            with self.subTest(name):
                await asyncio.wait([asyncio.create_task(handle(*steps))])
                self.assertEqual((monitor.in_prefill_requests, monitor.in_decoding_requests), ({"a": 1}, {"a": 1}))
