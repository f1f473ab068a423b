"""Tests how the router wrapper weighs index, history, load and health.

router_rig explains the attributes that the tests set, and response scripts such as [200, 10, TOKEN]. A prompt has
5,000 tokens unless a test says otherwise, and a new router chooses engine a if all engines cost the same. A session's
home is the engine to which the router hashes the session's user.
"""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from collections.abc import Mapping
from typing import Any
from unittest import IsolatedAsyncioTestCase, mock

from router_rig import CHAT, TOKEN, AbortAwareMonitor, RouterTest, chat, hit, url


def nonzero(counts: Mapping[str, int]) -> Counter[str]:
    return Counter({name: count for name, count in counts.items() if count})


class CostTest(RouterTest):
    async def test_idle_fleet_uses_the_best_cache(self) -> None:
        for name, found in {
            "longest prefix": {"a": hit(4096), "c": hit(4352)},
            "pod map": {"c:8000": hit(4096)},
            "unknown holder": {"c": hit(4096), "z": hit(4352)},
            "memory before disk": {"a": hit(4096, on_disk=4096), "c": hit(4096)},
            "longer of the GPU's and LMCache's entries": {"a": hit(2048), "c:8000": hit(1024), "c": hit(4096)},
            "longer of LMCache's and the GPU's entries": {"a": hit(2048), "c:8000": hit(4096), "c": hit(1024)},
            "long new turn": {"c": hit(1024)},
        }.items():
            with self.subTest(name):
                self.start()
                self.found = found
                self.assertEqual(await self.route(), "c")

    async def test_leaves_a_cache_only_under_heavy_load(self) -> None:
        self.found = {"c": hit(4096)}
        for prefilling, decoding, want in [(1, 8, "c"), (4, 0, "a"), (0, 40, "a")]:
            with self.subTest(prefilling=prefilling, decoding=decoding):
                self.start()
                self.stats[url("c")].in_prefill_requests = prefilling
                self.stats[url("c")].in_decoding_requests = decoding
                self.assertEqual(await self.route(), want)

    async def test_queue_is_measured_in_tokens(self) -> None:
        """A request waits behind a short prompt on the engine with its cache, but not behind a long one."""
        for length, want in (5000, "c"), (50_000, "a"):
            self.reset()
            self.found = {"c": hit(4096)}
            self.responses["c"] = [200, 10, TOKEN]
            waiting = asyncio.create_task(self.route({"prompt": [1] * length}))
            await asyncio.sleep(1)
            self.assertEqual(await self.route(), want)
            self.assertEqual(await waiting, "c")
            self.assertEqual(await self.route(), "c")  # The queue is empty again.

    async def test_burst_is_spread_before_the_statistics_change(self) -> None:
        self.found = {"c": hit(1024)}
        self.respond_with([200, 1, TOKEN])
        counts = await self.burst(30)
        self.assertLessEqual(max(counts.values()), 13, counts)  # An even spread gives each engine 10.

    async def test_system_prompt_does_not_keep_light_traffic_on_one_engine(self) -> None:
        self.prompt_tokens = 2012
        self.found = {"c": hit(512)}
        self.assertEqual(set(await self.spread(30)), set("abc"))

    async def test_lone_conversation_stays_on_its_engine(self) -> None:
        for length in range(300, 3000, 50):
            # Each turn adds 50 tokens, and c has the full chunks of the previous turn.
            self.prompt_tokens = length + 50
            self.found = {"c": hit(length // 256 * 256)}
            self.assertEqual(await self.route(), "c", f"at {length} tokens")

    async def test_explicit_threshold_ignores_short_hits(self) -> None:
        self.found = {"c": hit(1024)}
        # The hit leaves 3,976 tokens to compute, so a lower threshold ignores it.
        for threshold, argv, want in (
            (10, [], "a"),
            (4000, [], "c"),
            (2000, ["--kv-aware-threshold=2000"], "a"),  # The router's default counts if it is on the command line.
            (None, [], "c"),
        ):
            with self.subTest(threshold=threshold), mock.patch.object(sys, "argv", argv):
                self.start(threshold)
                self.assertEqual(await self.route(), want)

    async def test_session_decides_unless_another_cache_is_better(self) -> None:
        (home,) = await self.spread(user="ann")
        self.start()
        self.found = dict.fromkeys("abc", hit(2048))
        self.stats[url(home)].qps = 1
        self.assertEqual(await self.route(user="ann"), home)
        del self.found[home]
        self.assertNotEqual(await self.route(user="ann"), home)

    async def test_session_finds_a_turn_that_another_router_has_routed(self) -> None:
        (home,) = await self.spread(user="ann")
        self.stats[url(home)].in_prefill_requests = 2
        self.assertNotEqual(await self.route(chat(1), user="ann"), home)
        self.assertEqual(await self.route(chat(2, turn=1), user="ann"), home)

    async def test_stored_responses_stay_on_the_sessions_engine(self) -> None:
        (home,) = await self.spread(user="ann")
        self.stats[url(home)].in_prefill_requests = 8
        for fields, want_home in (
            ({}, True),  # The Responses API stores a conversation by default.
            ({"store": False, "previous_response_id": "1"}, True),
            ({"store": False}, False),
        ):
            chosen = await self.route({"input": chat(1)["messages"]} | fields, user="ann", path="/v1/responses")
            self.assertEqual(chosen == home, want_home, fields)


class HistoryTest(RouterTest):
    async def test_follow_ups_return_without_the_index(self) -> None:
        # The metrics count the 8 first turns and the 8 follow-ups by the source of the router's knowledge.
        for cause, setting, value, want_sources in (
            ("only on the GPU", "found", {}, {"index": 16}),
            ("kvctrl fails", "status", 503, {"none": 8, "history": 8}),
            ("kvctrl hangs", "status", 0, {"none": 8, "history": 8}),
            ("no tokens", "prompt_tokens", 0, {"none": 8, "history": 8}),
        ):
            with self.subTest(cause):
                self.reset()
                setattr(self, setting, value)
                first_turns = {i: await self.route(chat(i)) for i in range(8)}
                self.assertEqual(set(first_turns.values()), set("abc"))
                follow_ups = {i: await self.route(chat(i, turn=1)) for i in reversed(range(8))}
                self.assertEqual(follow_ups, first_turns)
                self.assertEqual(nonzero(self.router.counts.requests), want_sources)

    async def test_longer_prefix_wins_and_history_ages(self) -> None:
        # History says that a had the previous turn age seconds ago, and the index says that c has the indexed tokens.
        for indexed, age, want in (
            (1024, 0, "a"),
            (1024, 600, "a"),
            (4096, 0, "a"),
            (4096, 600, "c"),
            (5000, 0, "c"),
            (0, 3000, "a"),
        ):
            with self.subTest(indexed=indexed, age=age):
                self.reset()
                self.assertEqual(await self.route(chat(1)), "a")
                await asyncio.sleep(age)
                self.found = {"c": hit(indexed)}
                self.assertEqual(await self.route(chat(1, turn=1)), want)

    async def test_tenants_do_not_share_history(self) -> None:
        for other in {"cache_salt": "b"}, {"model": "sql"}, {"kv_transfer_params": {"lmcache.tag.team": "b"}}:
            with self.subTest(other=other):
                self.reset()
                self.assertNotEqual(await self.route(chat(1)), await self.route(chat(1) | other))

    async def test_history_never_leads_to_an_engine_that_cannot_serve(self) -> None:
        for sign in "dead", "frozen", "crashed", "unavailable":
            with self.subTest(sign):
                self.reset()
                self.assertEqual(await self.route(chat(1)), "a")
                setattr(self, sign, "a")
                await asyncio.sleep(1)
                self.assertNotEqual(await self.route(chat(1, turn=1)), "a")

    async def test_engine_loses_its_history_only_with_its_process(self) -> None:
        for sign, want in ("dead", "b"), ("frozen", "a"):
            with self.subTest(sign):
                self.reset()
                self.assertEqual(await self.route(chat(1)), "a")
                for faulty in "a", "":  # Engine a fails, and then recovers.
                    setattr(self, sign, faulty)
                    await asyncio.sleep(5)
                    await self.spread(3)
                await asyncio.sleep(5)
                self.found = {"b": hit(1024)}
                self.assertEqual(await self.route(chat(1, turn=1)), want)

    async def test_prompt_that_would_crash_an_engine_leaves_its_history(self) -> None:
        self.assertEqual(await self.route(chat(1)), "a")
        self.unavailable = "a"
        other = await self.route(chat(1))
        # Without a lookup, only history decides, and it must not lead back to a although the other engine is busy.
        self.status = 503
        self.stats[url(other)].in_decoding_requests = 8
        self.assertEqual(await self.route(chat(1)), other)

    async def test_lookup_is_skipped_only_if_it_can_add_nothing(self) -> None:
        for name, has_plugin, pause, turn, want in (
            ("next turn", True, 1, 1, "skipped"),
            ("a chunk could be compressed", False, 1, 1, "ok"),
            ("old history", True, 600, 1, "ok"),
            ("another router had the previous turn", True, 1, 3, "ok"),
            ("first turn", True, 1, 0, "ok"),
        ):
            with self.subTest(name):
                self.reset()
                self.has_plugin = has_plugin
                first = await self.route(chat(1))
                await asyncio.sleep(pause)
                self.assertEqual(await self.route(chat(1, turn)), first)
                # The first request is always looked up, and want is the result for the second.
                self.assertEqual(nonzero(self.router.counts.lookups), Counter(["ok", want]))
                self.assertEqual(len(self.tokenized), self.router.counts.lookups["ok"])

    async def test_routing_logic_works_without_the_outcomes(self) -> None:
        first = await self.choose({"model": "llama"} | chat(1))
        for turn in range(1, 9):
            self.assertEqual(await self.choose({"model": "llama"} | chat(1, turn)), first)


class FailureTest(RouterTest):
    async def test_idle_engine_that_cannot_serve_is_avoided(self) -> None:
        for sign in "frozen", "crashed", "unavailable", "dead":
            with self.subTest(sign):
                self.reset()
                setattr(self, sign, "a")
                for name in "bc":
                    self.stats[url(name)].in_prefill_requests = 10
                self.assertEqual(set(await self.spread()), set("bc"))
                self.assertNotIn("a", [await self.route(user=f"user-{i}") for i in range(9)])

    async def test_burst_waits_for_the_check_of_a_frozen_engine(self) -> None:
        self.frozen = "a"
        self.found = {"a": hit(4096), "c": hit(1024)}
        self.respond_with([200, 1, TOKEN])
        self.assertEqual(set(await self.burst(30)), set("bc"))

    async def test_suspect_is_used_only_if_it_responds(self) -> None:
        for frozen, want in ("a", "bc"), ("", "abc"):
            self.reset()
            self.suspect = "a"
            self.frozen = frozen
            began = self.clock.now
            self.assertEqual(set(await self.spread()), set(want))
            self.assertLess(self.clock.now - began, 0.1, "a request has waited for the suspect")

    async def test_engine_that_tokenizes_slowly_keeps_its_conversations(self) -> None:
        self.slow = "a"
        self.found = {"a": hit(4096)}
        self.assertEqual(await self.spread(3), {"a": 3})

    async def test_check_that_all_engines_fail_is_ignored(self) -> None:
        for sign in "frozen", "crashed", "unavailable", "dead":
            with self.subTest(sign):
                self.reset()
                setattr(self, sign, "abc")
                self.assertEqual(set(await self.spread()), set("abc"))

    async def test_engine_is_used_again_after_it_has_passed_a_check(self) -> None:
        self.found = {"a": hit(4096), "c": hit(2048)}
        for dead, want in ("a", "c"), ("a", "c"), ("", "a"):
            self.dead = dead
            await asyncio.sleep(60)
            self.assertEqual(await self.spread(3), {want: 3})

    async def test_backlog_costs_no_lookup_and_no_engine(self) -> None:
        self.found = {"c": hit(4096)}
        backlog = asyncio.create_task(self.clock.block(4))
        self.assertEqual(await self.route(), "c")
        self.assertEqual(nonzero(self.router.counts.lookups), {"ok": 1})
        backlog.cancel()

    async def test_engines_that_work_through_a_burst_are_waited_for(self) -> None:
        self.found = {"c": hit(4096)}
        self.seconds_per_call = 0.3
        await self.burst(30)
        self.assertEqual(len(self.tokenized), 30)
        self.assertEqual(self.router.counts.lookups["ok"], 30)

    async def test_requests_do_not_wait_for_kvctrl_during_an_outage(self) -> None:
        # kvctrl hangs, and the router declares an outage after three failed lookups.
        self.status = 0
        self.found = {"c": hit(4096)}
        await self.spread(3)

        began = self.clock.now
        self.tokenized.clear()
        await self.spread(9)
        self.assertEqual(self.clock.now - began, 0)
        self.assertEqual(self.tokenized, [])
        self.assertEqual(self.router.counts.lookups["failed"], 3 + 9)

        # Lookups resume when kvctrl has recovered.
        self.status = 200
        await asyncio.sleep(1)
        self.found = {"c:8000": hit(4096)}
        self.assertEqual(await self.spread(3), {"c": 3})

    async def test_failures_fall_back_to_load_and_sessions_with_one_warning(self) -> None:
        for setting, value, warning in (
            ("status", 401, "401"),
            ("status", 404, "404"),
            ("prompt_tokens", 0, "cannot tokenize"),
            ("render_status", 403, "--enable-scale-out"),
            ("found", {"z": hit(256)}, "second network card"),
        ):
            with self.subTest(warning):
                self.reset()
                self.registered = "ab"
                setattr(self, setting, value)
                with self.assertLogs("kvctrl", "WARNING") as logs:
                    self.assertEqual(await self.spread(), dict.fromkeys("abc", 3))
                    self.assertEqual(len(await self.spread(user="ann")), 1)
                self.assertEqual(len(logs.output), 1, logs.output)
                self.assertIn(warning, logs.output[0])

    async def test_useless_lookups_show_in_the_metrics(self) -> None:
        for name, status, registered, holder, want in (
            ("rejected", 422, "abc", "a", "rejected"),
            ("an engine has registered with another address", 200, "abz", "z", "unmatched"),
            ("the pod map has a wrong port", 200, "abc", "c:8001", "unmatched"),
            ("another model has the prompt", 200, "abcz", "z", "ok"),
        ):
            with self.subTest(name):
                self.reset()
                self.status = status
                self.registered = registered
                self.found = {holder: hit(256)}
                if want == "ok":
                    with self.assertNoLogs("kvctrl", "WARNING"):
                        await self.spread(4)
                else:
                    with self.assertLogs("kvctrl", "WARNING"):
                        await self.spread(4)
                self.assertEqual(nonzero(self.router.counts.lookups), {want: 4})
                want_source = "index" if want == "ok" else "none"
                self.assertEqual(nonzero(self.router.counts.requests), {want_source: 4})

    async def test_empty_index_does_not_hide_a_later_outage(self) -> None:
        with self.assertLogs("kvctrl", "WARNING") as logs:
            for status in 404, 503:
                self.status = status
                await self.route()
        self.assertEqual(len(logs.output), 2, logs.output)

    async def test_forms_are_spread_over_the_engines_that_are_alive(self) -> None:
        """The router passes an empty body for a request that is a multipart form."""
        self.dead = "a"
        chosen = [await self.choose({}, path="/v1/audio/transcriptions") for _ in range(8)]
        self.assertEqual(Counter(chosen), {url("b"): 4, url("c"): 4})
        self.assertEqual(self.tokenized, [])
        self.assertEqual(self.queries, [])

    async def test_malformed_requests_are_left_to_the_engine(self) -> None:
        nested: list[Any] = []
        for _ in range(2000):
            nested = [nested]
        values: list[Any] = [
            None, 7, "x", "\ud800" * 2000, [], [[]], [None], [-1], [2**70], {"x": 1}, [{"type": [], "url": {}}], nested,
        ]
        fields = [
            "prompt", "messages", "input", "system", "tools",
            "kv_transfer_params", "cache_salt", "truncate_prompt_tokens", "store",
        ]
        for field in fields:
            base = {} if field in ("prompt", "input") else CHAT  # These two fields replace a chat's messages.
            for number, value in enumerate(values):
                with self.subTest(field, number=number):
                    self.assertIn(await self.route(base | {field: value}), "abc")


def new_monitor() -> AbortAwareMonitor:
    monitor = object.__new__(AbortAwareMonitor)  # The real base class is a singleton.
    AbortAwareMonitor.__init__(monitor, 60)
    return monitor


class MonitorTest(IsolatedAsyncioTestCase):
    async def test_request_is_counted_until_it_ends_in_any_way(self) -> None:
        monitor = new_monitor()
        new = monitor.on_new_request
        respond = monitor.on_request_response
        complete = monitor.on_request_complete

        async def handle(*steps: Any) -> None:
            for step in steps:
                step("a", "the same ID", 1)

        # These two requests stay open: one is decoding, and the other is in prefill.
        await handle(new, respond, new)

        # Each further request runs in a task of its own, and must not be counted once that task has ended.
        for name, steps in {
            "failed": [new],
            "canceled": [new, respond],
            "empty": [new, complete],
            "complete": [new, respond, complete],
        }.items():
            with self.subTest(name):
                await asyncio.wait([asyncio.create_task(handle(*steps))])
                self.assertEqual(monitor.in_prefill_requests, {"a": 1})
                self.assertEqual(monitor.in_decoding_requests, {"a": 1})

    async def test_ended_requests_take_no_memory(self) -> None:
        monitor = new_monitor()

        async def handle(request_id: str) -> None:
            monitor.on_new_request("b", request_id, 1)
            monitor.on_request_response("b", request_id, 1)
            monitor.on_request_complete("b", request_id, 1)

        await asyncio.gather(*(handle(str(i)) for i in range(3)))
        self.assertNotIn("b", [engine for engine, _ in monitor.request_start_time | monitor.first_token_time])
