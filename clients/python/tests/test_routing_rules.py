"""Tests the rules of _routing/DESIGN.md with seeded traffic. MediaTest in test_routing_prompts.py has the fourth."""

from __future__ import annotations

import asyncio
import json
import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from kvctrl._routing.choice import Facts, expected_hits
from kvctrl._routing.engine import Engine
from kvctrl._routing.health import MAX_PAUSE, MAX_STRIKES
from kvctrl._routing.index import Indexed
from kvctrl._routing.load import Hit
from kvctrl._routing.prompt import BLOCK_BYTES, Prompt
from kvctrl._routing.sharing import Shared
from router_rig import TOKEN, RouterTest, chat, hit, url

SEEDS = range(4)
FOREVER = 1e5  # seconds


def event(**fields: Any) -> bytes:
    return b"event: x\r\ndata: %s\r\n\r\n" % json.dumps(fields).encode()


CREATED = event(type="response.created", instructions='data: {"error": 1}\n') + b": keep-alive\n\n" + event(type="response.in_progress")
SERVER_ERRORS: dict[str, list[Any]] = {
    "draining": [500, b"{}"],
    "refusing": [503, b"{}"],
    "an error in the stream": [200, 0.5, event(error={"code": 500}), b"data: [DONE]\n\n"],
    "a crash during the wait": [200, 0.5, ConnectionResetError()],
}
CLIENT_ERRORS: list[list[Any]] = [
    *([status, b"{}"] for status in (400, 401, 404, 501)),
    [200, event(error={"code": 400})],
    [200, event(type="error", error={"type": "invalid_request_error"})],
]


def turns(*texts: str) -> dict[str, Any]:
    return {"messages": [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]}


class RuleTest(RouterTest):
    def reset(self) -> None:
        super().reset()
        self.prompt_tokens = 0  # Without a lookup, a request is cheap.

    def engine_at(self, name: str) -> Engine:
        return self.router._fleet[url(name)]


class NoNeedlessFailureTest(RuleTest):
    async def test_request_fails_over_whatever_the_caches_say(self) -> None:
        for seed, (fault, response) in enumerate(SERVER_ERRORS.items()):
            with self.subTest(fault):
                self.reset()
                self.router.max_instance_failover_reroute_attempts, rng = 1, random.Random(seed)
                self.prompt_tokens, self.found, self.responses["a"] = 512, {"a": hit(512)}, response

                async def client(delay: float, conversation: int) -> int:
                    await asyncio.sleep(delay)
                    return (await self.send(chat(conversation))).status

                self.assertEqual(set(await asyncio.gather(*(client(rng.uniform(0, 5), rng.randrange(9)) for _ in range(20)))), {200})
                self.assertIn("a", self.attempts)
                self.assertEqual((len(self.tokenized), sum(self.router.counts.requests.values())), (20, 20))

    async def test_clients_retry_goes_to_an_engine_that_has_not_failed_it(self) -> None:
        faults: list[list[Any]] = [[500, b"{}"], [503, b"{}"], [200, FOREVER]]
        for seed in SEEDS:
            self.reset()
            rng = random.Random(seed)
            for conversation in range(6):
                await self.route(chat(conversation))
            self.responses |= {name: rng.choice(faults) for name in rng.sample("abc", 2)}
            for conversation in rng.choices(range(9), k=12):
                replies = [await self.send(chat(conversation, 1), user=rng.choice(["", "ann"]), patience=8)]
                while replies[-1].status != 200:
                    replies.append(await self.send(chat(conversation, 1), patience=8))
                    self.assertEqual(len({reply.engine for reply in replies}), len(replies), seed)
                await asyncio.sleep(rng.uniform(0, 20))

    async def test_failing_engine_gets_only_trials_until_it_has_recovered(self) -> None:
        for response in [503, b"{}"], [200, FOREVER]:
            self.reset()
            self.responses["a"], began, number = response, self.clock.now, 0
            while self.clock.now - began < 4 * MAX_PAUSE:
                number += 1
                await self.send(turns(str(number)), patience=2)
                await asyncio.sleep(1)
            self.assertTrue(MAX_STRIKES + 3 <= self.attempts.count("a") <= MAX_STRIKES + 9, Counter(self.attempts))
            self.responses["a"] = [200, TOKEN]
            await asyncio.sleep(MAX_PAUSE)
            self.assertGreaterEqual((await self.spread())["a"], 3)

    async def test_failover_is_never_a_trial(self) -> None:
        self.router.max_instance_failover_reroute_attempts, self.responses["a"] = 1, [503, b"{}"]
        for number in range(3 * MAX_STRIKES):
            await self.send(turns(str(number)))
        await asyncio.sleep(MAX_PAUSE)
        self.prompt_tokens, self.found, self.responses["b"] = 2048, {"a": hit(1024), "b": hit(2048)}, [503, b"{}"]
        self.assertEqual(((await self.send()).status, self.attempts[-2:]), (200, ["b", "c"]))

    async def test_last_engines_error_reaches_the_client(self) -> None:
        for reroutes, dead, want_attempts in (0, "", 1), (1, "", 2), (5, "", 3), (5, "ab", 1):
            self.reset()
            self.router.max_instance_failover_reroute_attempts, self.dead = reroutes, dead
            self.responses = dict.fromkeys("abc", [503, b"busy"])
            reply = await self.send()
            self.assertEqual((reply.status, reply.body, len(self.attempts)), (503, b"busy", want_attempts))

    async def test_stored_conversation_does_not_fail_over(self) -> None:
        self.router.max_instance_failover_reroute_attempts, self.responses = 1, dict.fromkeys("abc", [503, b"{}"])
        for _ in range(2):
            await self.send({"input": "x", "previous_response_id": "1"}, user="ann", path="/v1/responses")
        self.assertEqual(self.attempts, [self.attempts[0]] * 2)

    async def test_stored_conversation_stays_on_a_failing_engine(self) -> None:
        continuation = {"input": "x", "previous_response_id": "1"}
        home = await self.route(continuation, user="ann", path="/v1/responses")
        for key in range(MAX_STRIKES):
            self.engine_at(home).record.failed(key, self.clock.now, "status 500")
        self.assertEqual(await self.route(continuation, user="ann", path="/v1/responses"), home)

    async def test_request_that_is_canceled_and_resent_keeps_its_engine(self) -> None:
        self.prompt_tokens, self.found, self.responses["a"] = 2048, {"a": hit(2048)}, [200, 0.5, TOKEN]
        self.assertEqual((await self.send(patience=0.2)).status, 499)
        self.assertEqual((await self.route(), self.attempts), ("a", ["a", "a"]))

    async def test_clients_faults_cost_no_conversation_its_engine(self) -> None:
        for seed in SEEDS:
            self.reset()
            self.router.max_instance_failover_reroute_attempts, rng = 1, random.Random(seed)
            homes = {conversation: await self.route(chat(conversation)) for conversation in range(3)}
            for number in range(30):
                body, response = rng.choice([
                    (turns(str(number)), rng.choice(CLIENT_ERRORS)),
                    (turns(str(number)), [200, 0.5, TOKEN]),  # The client changes its mind.
                    (turns("one request that every engine fails"), [500, b"{}"]),
                ])
                self.responses = dict.fromkeys("abc", response)
                await self.send(body, patience=0.2)
            self.assertFalse([name for name in "abc" if self.engine_at(name).record.is_failing])
            self.responses = dict.fromkeys("abc", [200, TOKEN])
            self.assertEqual({conversation: await self.route(chat(conversation, 1)) for conversation in homes}, homes)

    async def test_engine_that_is_only_busy_is_not_avoided(self) -> None:
        self.endpoints, self.responses["a"] = self.endpoints[:1], [200, 10, TOKEN]
        patient = asyncio.create_task(self.send())
        await asyncio.sleep(4)
        replies = await asyncio.gather(*(self.send(turns(str(number)), patience=8) for number in range(5)), patient)
        self.assertEqual(([reply.status for reply in replies], self.engine_at("a").record.has_strikes), ([499] * 5 + [200], False))

    async def test_draining_engine_costs_no_lookup(self) -> None:
        self.prompt_tokens, self.draining, self.found = 512, "a", {"c": hit(512)}
        self.assertEqual((await self.spread(3), self.router.counts.lookups["ok"]), ({"c": 3}, 3))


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
            self.responses["a"] = [200, *filter(None, [preamble[:cut], preamble[cut:]]), 10, output, 10, *ending]
            request, phases = asyncio.create_task(self.send()), []
            for pause in 5, 10, 10:
                await asyncio.sleep(pause)
                load = self.engine_at("a").load
                phases.append((load.waiting, load.running))
            self.assertEqual(phases, [(1, 0), (0, 1), (0, ending == [FOREVER])])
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
            self.assertGreaterEqual((await asyncio.gather(*requests)).count("d"), 40 / 4 / 2, seed)

    async def test_conversations_own_prefix_is_not_worth_computing_twice(self) -> None:
        self.assertEqual(len({await self.route(chat(1, turn)) for turn in range(60)}), 1)
