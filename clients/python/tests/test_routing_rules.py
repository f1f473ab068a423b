"""Tests the rules of _routing/DESIGN.md with seeded traffic. MediaTest in test_routing_prompts.py tests the last rule.

Lists such as [200, 0.5, TOKEN] are response scripts: a status, followed by chunks, pauses in seconds and faults. See router_rig.
"""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest import mock

import httpx

from kvctrl._routing.choice import Facts, expected_hits
from kvctrl._routing.engine import Engine
from kvctrl._routing.health import MAX_DRAIN_GAP, MAX_REFUSALS, MAX_STRIKES, PAUSE, Record
from kvctrl._routing.index import Indexed
from kvctrl._routing.load import Hit
from kvctrl._routing.prompt import BLOCK_BYTES, Prompt
from kvctrl._routing.sharing import Shared
from router_rig import CRASH, TOKEN, RouterTest, chat, hit, url

SEEDS = range(4)
FOREVER = 1e5  # seconds
CLIENT_CLOSED = 499  # the status of a request whose client has disconnected


def event(**fields: Any) -> bytes:
    return b"event: x\r\ndata: %s\r\n\r\n" % json.dumps(fields).encode()


# What the Responses API streams before its first output. The instructions only look like an error event.
CREATED = event(type="response.created", instructions='data: {"error": 1}\n') + b": keep-alive\n\n" + event(type="response.in_progress")
SERVER_ERRORS: dict[str, list[Any]] = {
    "draining": [500, b"{}"],
    "refusing": [503, b"{}"],
    "an error in the stream": [200, 0.5, event(error={"code": 500}), b"data: [DONE]\n\n"],
    "a broken connection": [200, 0.5, ConnectionResetError()],
}
CRASHES: dict[str, tuple[list[Any], int]] = {  # with the status that the client gets
    "a status": ([500, CRASH, b"{}"], 500),
    "an error in the stream": ([200, 0.5, CRASH, event(error={"code": 500})], 200),
    "a broken connection": ([200, 0.5, CRASH, ConnectionResetError()], 502),
}
CLIENT_ERRORS: list[list[Any]] = [
    *([status, b"{}"] for status in (400, 401, 404, 501)),
    [200, event(error={"code": 400})],
    [200, event(type="error", error={"type": "invalid_request_error"})],
]


def turns(*texts: str) -> dict[str, Any]:
    """Returns a chat whose messages alternate between the user and the assistant."""
    return {"messages": [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]}


class RuleTest(RouterTest):
    def reset(self) -> None:
        super().reset()
        self.prompt_tokens = 0  # Without a lookup, a request is cheap.

    def engine_at(self, name: str) -> Engine:
        return self.router._fleet[url(name)]

    def allow_reroutes(self, attempts: int) -> None:
        self.router.max_instance_failover_reroute_attempts = attempts


class FailoverTest(RuleTest):
    async def test_request_fails_over_whatever_the_caches_say(self) -> None:
        for seed, (fault, response) in enumerate(SERVER_ERRORS.items()):
            with self.subTest(fault):
                self.reset()
                self.allow_reroutes(1)
                rng = random.Random(seed)
                self.prompt_tokens, self.found, self.responses["a"] = 512, {"a": hit(512)}, response

                async def client(delay: float, conversation: int) -> int:
                    await asyncio.sleep(delay)
                    return (await self.send(chat(conversation))).status

                clients = [client(delay=rng.uniform(0, 5), conversation=rng.randrange(9)) for _ in range(20)]
                self.assertEqual(set(await asyncio.gather(*clients)), {200})
                self.assertIn("a", self.attempts)
                # A request that fails over is tokenized and counted only once.
                self.assertEqual(len(self.tokenized), len(clients))
                self.assertEqual(sum(self.router.counts.requests.values()), len(clients))

    async def test_request_that_has_crashed_an_engine_goes_to_no_other(self) -> None:
        for crash, (response, want_status) in CRASHES.items():
            with self.subTest(crash):
                self.reset()
                self.allow_reroutes(2)
                self.responses = dict.fromkeys("abc", [500, b"{}"])
                for _ in range(MAX_REFUSALS):  # These errors are forgotten once the engines have served other requests.
                    await self.send()
                await asyncio.sleep(1)
                self.responses = dict.fromkeys("abc", [200, TOKEN])
                await self.spread()
                self.responses = dict.fromkeys("abc", response)
                self.assertEqual((await self.send()).status, want_status)
                self.assertEqual(len(self.crashed), 1)
                self.responses = dict.fromkeys("abc", [200, TOKEN])
                self.assertNotIn(self.crashed, await self.spread())

    async def test_check_from_before_a_crash_does_not_count(self) -> None:
        async def respond_late(_: str) -> httpx.Response:
            status = 503 if self.crashed else 200
            await asyncio.sleep(0.2)
            return httpx.Response(status)

        self.allow_reroutes(1)
        self.responses["a"] = [200, 2, CRASH, event(error={"code": 500})]
        request = asyncio.create_task(self.send())
        await asyncio.sleep(1.9)
        with mock.patch.object(self.router.engines, "get", respond_late):
            self.assertTrue(self.engine_at("a").check(self.clock.now))
            await request
        self.assertEqual(self.attempts, ["a"])

    async def test_request_that_has_not_reached_a_dead_engine_fails_over(self) -> None:
        class CannotConnect(ConnectionError):  # like aiohttp's ClientConnectorError
            os_error = ConnectionRefusedError()

        self.allow_reroutes(1)
        self.responses["a"] = [200, CRASH, CannotConnect()]
        self.assertEqual(((await self.send()).status, self.attempts), (200, ["a", "b"]))

    async def test_drain_fails_no_request_even_as_the_engine_exits(self) -> None:
        self.allow_reroutes(1)
        self.responses["a"] = [200, 5, TOKEN]
        self.prompt_tokens, self.found = 2048, {"a": hit(2048)}
        last = asyncio.create_task(self.send())
        await asyncio.sleep(1)
        self.draining = "a"
        replies = [await self.send() for _ in range(MAX_REFUSALS)] + [await last]
        for response in [500, CRASH, b"{}"], [200, CRASH, ConnectionResetError()]:
            self.draining, self.crashed, self.responses["a"] = "", "", response
            await asyncio.sleep(2)
            replies.append(await self.send())
            self.assertEqual(self.crashed, "a")
        self.assertEqual({(reply.status, reply.body) for reply in replies}, {(200, TOKEN)})

    async def test_warns_if_failover_is_off(self) -> None:
        with self.assertNoLogs("kvctrl", "WARNING"):
            self.allow_reroutes(1)
        with self.assertLogs("kvctrl", "WARNING") as logs:
            self.allow_reroutes(0)
        self.assertIn("failover is off", logs.output[0])

    async def test_last_engines_error_reaches_the_client(self) -> None:
        for reroutes, dead, want_attempts in (0, "", 1), (1, "", 2), (5, "", 3), (5, "ab", 1):
            self.reset()
            self.allow_reroutes(reroutes)
            self.dead = dead
            self.responses = dict.fromkeys("abc", [503, b"busy"])
            reply = await self.send()
            self.assertEqual((reply.status, reply.body, len(self.attempts)), (503, b"busy", want_attempts))

    async def test_stored_conversation_does_not_fail_over(self) -> None:
        self.allow_reroutes(1)
        self.responses = dict.fromkeys("abc", [503, b"{}"])
        for _ in range(2):
            await self.send({"input": "x", "previous_response_id": "1"}, user="ann", path="/v1/responses")
        self.assertEqual(self.attempts, [self.attempts[0]] * 2)

    def test_old_refusals_do_not_excuse_a_crash(self) -> None:
        record = Record(url("a"))
        for _ in range(MAX_REFUSALS):
            record.refused(0)
        self.assertTrue(record.is_draining(MAX_DRAIN_GAP))
        self.assertFalse(record.is_draining(MAX_DRAIN_GAP + 1))
        record.refused(MAX_DRAIN_GAP + 1)
        self.assertFalse(record.is_draining(MAX_DRAIN_GAP + 1))

    async def test_draining_engine_costs_no_lookup(self) -> None:
        self.prompt_tokens, self.draining, self.found = 512, "a", {"c": hit(512)}
        self.assertEqual((await self.spread(3), self.router.counts.lookups["ok"]), ({"c": 3}, 3))


class PauseTest(RuleTest):
    def paused(self) -> list[str]:
        return [name for name in "abc" if self.clock.now < self.engine_at(name).record.paused_until]

    async def test_retries_leave_a_hung_engine_until_it_has_recovered(self) -> None:
        self.prompt_tokens, self.found, self.responses["a"] = 2048, {"a": hit(2048)}, [200, FOREVER]

        async def client(number: int) -> list[str]:
            first = await self.send(turns(str(number)), patience=8)
            await asyncio.sleep(1)
            return [first.engine, await self.route(turns(str(number)))]

        self.assertEqual(await asyncio.gather(*map(client, range(MAX_STRIKES))), [["a", mock.ANY]] * MAX_STRIKES)
        self.assertEqual(self.attempts.count("a"), MAX_STRIKES)
        await asyncio.sleep(PAUSE)
        # After the pause, the engine gets one more request. It still hangs, and is paused again at once.
        self.assertEqual((await self.send(patience=8)).engine, "a")
        self.assertEqual(self.paused(), ["a"])
        self.responses["a"] = [200, TOKEN]
        await asyncio.sleep(PAUSE)
        self.assertEqual(await self.spread(3), {"a": 3})

    async def test_stored_conversation_stays_on_a_paused_engine(self) -> None:
        continuation = {"input": "x", "previous_response_id": "1"}
        home = await self.route(continuation, user="ann", path="/v1/responses")
        self.engine_at(home).record.paused_until = self.clock.now + PAUSE
        self.assertEqual(await self.route(continuation, user="ann", path="/v1/responses"), home)

    async def test_request_that_is_stopped_and_resent_keeps_its_engine(self) -> None:
        home = await self.route(chat(1))
        self.responses[home] = [200, 60, TOKEN]
        for patience in 0.2, 2, 2, 30, 30:
            reply = await self.send(chat(1, turn=1), patience=patience)
            self.assertEqual((reply.engine, reply.status), (home, CLIENT_CLOSED))
        self.assertEqual(await self.route(chat(1, 1)), home)

    async def test_interrupted_job_is_spread_whenever_it_restarts(self) -> None:
        async def run_job() -> Counter[str]:
            self.responses = dict.fromkeys("abc", [200, 60, TOKEN])
            replies = await asyncio.gather(*(self.send(turns(str(number)), patience=10) for number in range(30)))
            return Counter(reply.engine for reply in replies)

        for pause in 0, 1, PAUSE, 20, 0, 100, 1:
            self.assertLessEqual(max((await run_job()).values()), 12, pause)  # An even spread gives each engine 10.
            await asyncio.sleep(pause)
            self.responses = dict.fromkeys("abc", [200, TOKEN])
            await self.send()

    async def test_errors_cost_no_conversation_its_engine(self) -> None:
        for seed in SEEDS:
            self.reset()
            self.allow_reroutes(1)
            rng = random.Random(seed)
            homes = {conversation: await self.route(chat(conversation)) for conversation in range(3)}
            changed_mind = [200, 0.5, TOKEN]
            for number in range(30):
                self.responses = dict.fromkeys("abc", rng.choice([rng.choice(CLIENT_ERRORS), changed_mind, [500, b"{}"], [503, b"{}"]]))
                await self.send(turns(str(number)), patience=0.2)
                self.assertEqual(self.paused(), [])
            self.responses = dict.fromkeys("abc", [200, TOKEN])
            self.assertEqual({conversation: await self.route(chat(conversation, 1)) for conversation in homes}, homes)

    async def test_engine_that_is_only_busy_is_not_paused(self) -> None:
        await self.spread()
        self.endpoints, self.responses["a"] = self.endpoints[:1], [200, 10, TOKEN]
        patient = asyncio.create_task(self.send())
        await asyncio.sleep(4)
        replies = await asyncio.gather(*(self.send(turns(str(number)), patience=8) for number in range(5)), patient)
        self.assertEqual([reply.status for reply in replies], [CLIENT_CLOSED] * 5 + [200])
        self.assertEqual(self.paused(), [])


class KnowledgeTest(RuleTest):
    async def test_longer_match_never_scores_less(self) -> None:
        rng, blocks, tokens = random.Random(1), list(range(40)), 40 * 256
        for _ in range(200):
            engine = Engine(url("a"), self.router.engines)
            facts = Facts(Prompt(blocks, 40 * BLOCK_BYTES, -1), tokens, Indexed("ok"), Shared(), {}, None, 0)
            indexed, works = 0, []
            times = sorted(rng.uniform(0, 5000) for _ in range(6))
            for now in times:  # Each step adds knowledge, and all are judged at the same time.
                if rng.random() < 0.7:
                    engine.history.add(blocks[:rng.randrange(41)], now)
                else:
                    indexed = rng.randint(indexed, tokens)
                found = replace(facts, indexed=Indexed("ok", {engine: Hit(indexed, indexed)}))
                works.append(expected_hits(found, [engine], None, 5000)[engine].work(tokens))
            self.assertEqual(works, sorted(works, reverse=True))

    async def test_history_has_only_what_an_engine_has_accepted(self) -> None:
        self.endpoints, rng = self.endpoints[:1], random.Random(1)
        for conversation in range(30):
            self.responses["a"] = rng.choice([[200, TOKEN], [200, TOKEN], [200, FOREVER], [503, b"{}"], *CLIENT_ERRORS])
            was_accepted = (await self.send(chat(conversation), patience=5)).body == TOKEN
            self.responses["a"], before = [200, TOKEN], self.router.counts.requests["history"]
            await self.send(chat(conversation, 1))
            self.assertEqual(self.router.counts.requests["history"] - before, was_accepted)

    async def test_skipping_a_lookup_never_loses_a_document(self) -> None:
        for seed in SEEDS:
            self.reset()
            rng, self.has_plugin = random.Random(seed), True
            for number in range(8):
                example = f"{number} " + "example " * rng.randrange(10, 3000)
                document = "document " * rng.randrange(1000, 2000)
                # The example is a prefix of other prompts. As a prompt of its own, it is a greeting, and shorter than the document.
                is_greeting = len(example) < len(document) and rng.random() < 0.5
                self.found, self.prompt_tokens = {}, 0
                first = await self.route(turns(example) if is_greeting else turns(example, "Yes.", "Another document."))
                holder, self.prompt_tokens = rng.choice([name for name in "abc" if name != first]), len(example + document) // 4
                self.found = {holder: hit(self.prompt_tokens)}
                self.assertEqual(await self.route(turns(example, "Yes.", document), user=rng.choice(["", "ann"])), holder, (seed, number))

    async def test_conversation_that_must_leave_its_engine_is_looked_up(self) -> None:
        self.has_plugin, self.prompt_tokens = True, 5000
        self.assertEqual(await self.route(chat(1)), "a")
        self.stats[url("a")].in_prefill_requests, self.found = 20, {"c": hit(4096)}
        self.assertEqual(await self.route(chat(1, 1)), "c")


class LoadTest(RuleTest):
    async def test_request_waits_until_its_first_output_and_runs_until_it_ends(self) -> None:
        self.endpoints, rng = self.endpoints[:1], random.Random(1)
        for _ in range(40):
            preamble, cut = rng.choice([b"", CREATED]), rng.randrange(len(CREATED))
            output = rng.choice([TOKEN, event(type="message_start"), event(type="response.output_item.added")])
            ending: list[Any] = rng.choice([[], [ConnectionResetError()], [FOREVER]])
            split_preamble = [chunk for chunk in (preamble[:cut], preamble[cut:]) if chunk]
            self.responses["a"] = [200, *split_preamble, 10, output, 10, *ending]
            request = asyncio.create_task(self.send())
            phases = []  # the waiting and running requests before the output, after it, and after the last pause
            for pause in 5, 10, 10:
                await asyncio.sleep(pause)
                load = self.engine_at("a").load
                phases.append((load.waiting, load.running))
            still_running = 1 if ending == [FOREVER] else 0
            self.assertEqual(phases, [(1, 0), (0, 1), (0, still_running)])
            request.cancel()
            (reply,) = await asyncio.gather(request, return_exceptions=True)
            self.assertEqual((load.waiting, load.running, load.queued), (0, 0, 0))
            if not ending:
                self.assertEqual(reply, ("a", 200, preamble + output))

    async def test_new_engine_gets_its_share_in_spite_of_a_shared_prefix(self) -> None:
        for seed in SEEDS:
            self.reset()
            rng = random.Random(seed)
            system, per_second = "system " * rng.choice([1000, 10_000]), rng.choice([1, 5])
            self.responses = dict.fromkeys("abcd", [200, 0.1, TOKEN, 5])
            requests = []
            for number in range(140):
                if number == 100:
                    self.endpoints = [*self.endpoints, SimpleNamespace(url=url("d"))]
                requests.append(asyncio.create_task(self.route(turns(f"{system}{number}" + "?" * 2000))))
                await asyncio.sleep(rng.expovariate(per_second))
            fair_share = 40 / 4  # The last 40 requests have four engines.
            self.assertGreaterEqual((await asyncio.gather(*requests)).count("d"), fair_share / 2, seed)

    async def test_conversations_own_prefix_is_not_worth_computing_twice(self) -> None:
        self.assertEqual(len({await self.route(chat(1, turn)) for turn in range(60)}), 1)
