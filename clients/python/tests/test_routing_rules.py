"""Tests the rules of _routing/DESIGN.md with seeded traffic. test_routing_prompts.py tests the rule about media.

Lists such as [200, 0.5, TOKEN] are response scripts: a status, followed by chunks, pauses in seconds and faults.
router_rig explains them, and the attributes that the tests set. A new router chooses engine a if all cost the same.
"""

from __future__ import annotations

import asyncio
import itertools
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
from kvctrl._routing.prompt import BLOCK_BYTES, BYTES_PER_TOKEN, Prompt
from kvctrl._routing.sharing import Shared
from router_rig import CRASH, TOKEN, RouterTest, chat, hit, url

SEEDS = range(4)
FOREVER = 1e5  # seconds
CLIENT_CLOSED = 499  # the status of a request whose client has disconnected


def event(**fields: Any) -> bytes:
    """Returns a server-sent event with these fields."""
    return b"event: x\r\ndata: %s\r\n\r\n" % json.dumps(fields).encode()


# What the Responses API streams before its first output. The instructions only look like an error event.
CREATED = (
    event(type="response.created", instructions='data: {"error": 1}\n')
    + b": keep-alive\n\n"
    + event(type="response.in_progress")
)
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
    [400, b"{}"],
    [401, b"{}"],
    [404, b"{}"],
    [501, b"{}"],
    [200, event(error={"code": 400})],
    [200, event(type="error", error={"type": "invalid_request_error"})],
]


def turns(*texts: str) -> dict[str, Any]:
    """Returns a chat whose messages alternate between the user and the assistant."""
    roles = itertools.cycle(["user", "assistant"])
    return {"messages": [{"role": role, "content": text} for role, text in zip(roles, texts)]}


class RuleTest(RouterTest):
    def reset(self) -> None:
        super().reset()
        self.prompt_tokens = 0  # This disables lookups, which makes the tests faster.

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
                self.prompt_tokens = 512
                self.found = {"a": hit(512)}
                self.responses["a"] = response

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

                # All engines fail for a while and then recover, so the router must not take them to be draining.
                self.respond_with([500, b"{}"])
                for _ in range(MAX_REFUSALS):
                    await self.send()
                await asyncio.sleep(1)
                self.respond_with([200, TOKEN])
                await self.spread()

                # The next request would crash any engine that receives it.
                self.respond_with(response)
                self.assertEqual((await self.send()).status, want_status)
                self.assertEqual(len(self.crashed), 1)
                self.respond_with([200, TOKEN])
                self.assertNotIn(self.crashed, await self.spread())

    async def test_check_from_before_a_crash_does_not_count(self) -> None:
        """A health check begins at 1.9 s, the engine crashes at 2 s, and the check reports success at 2.1 s."""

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
        reply = await self.send()
        self.assertEqual(reply.status, 200)
        self.assertEqual(self.attempts, ["a", "b"])

    async def test_drain_fails_no_request_even_as_the_engine_exits(self) -> None:
        self.allow_reroutes(1)
        self.responses["a"] = [200, 5, TOKEN]
        self.prompt_tokens = 2048
        self.found = {"a": hit(2048)}

        # Engine a begins to drain while it serves a request. It finishes that one, and refuses new ones.
        in_flight = asyncio.create_task(self.send())
        await asyncio.sleep(1)
        self.draining = "a"
        replies = [await self.send() for _ in range(MAX_REFUSALS)]
        replies.append(await in_flight)

        # It then exits during a request, in either of two ways. After a drain, that is not the request's fault.
        for response in [500, CRASH, b"{}"], [200, CRASH, ConnectionResetError()]:
            self.draining = ""
            self.crashed = ""
            self.responses["a"] = response
            await asyncio.sleep(2)
            replies.append(await self.send())
            self.assertEqual(self.crashed, "a")
        self.assertEqual({(reply.status, reply.body) for reply in replies}, {(200, TOKEN)})

    async def test_last_engines_error_reaches_the_client(self) -> None:
        for reroutes, dead, want_attempts in [(0, "", 1), (1, "", 2), (5, "", 3), (5, "ab", 1)]:
            self.reset()
            self.allow_reroutes(reroutes)
            self.dead = dead
            self.respond_with([503, b"busy"])
            reply = await self.send()
            self.assertEqual((reply.status, reply.body), (503, b"busy"))
            self.assertEqual(len(self.attempts), want_attempts)

    async def test_stored_conversation_does_not_fail_over(self) -> None:
        self.allow_reroutes(1)
        self.respond_with([503, b"{}"])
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
        self.prompt_tokens = 512
        self.draining = "a"
        self.found = {"c": hit(512)}
        self.assertEqual(await self.spread(3), {"c": 3})
        self.assertEqual(self.router.counts.lookups["ok"], 3)


class PauseTest(RuleTest):
    def paused(self) -> list[str]:
        return [name for name in "abc" if self.clock.now < self.engine_at(name).record.paused_until]

    async def test_retries_leave_a_hung_engine_until_it_has_recovered(self) -> None:
        self.prompt_tokens = 2048
        self.found = {"a": hit(2048)}
        self.responses["a"] = [200, FOREVER]

        async def give_up_and_retry(number: int) -> str:
            """Returns the engine that the first try went to."""
            first = await self.send(turns(str(number)), patience=8)
            await asyncio.sleep(1)
            await self.send(turns(str(number)))
            return first.engine

        # Every first try goes to a, and none of the retries does.
        first_tries = await asyncio.gather(*(give_up_and_retry(number) for number in range(MAX_STRIKES)))
        self.assertEqual(first_tries, ["a"] * MAX_STRIKES)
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
        self.assertEqual(await self.route(chat(1, turn=1)), home)

    async def test_interrupted_job_is_spread_whenever_it_restarts(self) -> None:
        async def run_job() -> Counter[str]:
            self.respond_with([200, 60, TOKEN])
            replies = await asyncio.gather(*(self.send(turns(str(number)), patience=10) for number in range(30)))
            return Counter(reply.engine for reply in replies)

        for pause in 0, 1, PAUSE, 20, 0, 100, 1:
            counts = await run_job()
            self.assertLessEqual(max(counts.values()), 12, pause)  # An even spread gives each engine 10.
            await asyncio.sleep(pause)
            self.respond_with([200, TOKEN])
            await self.send()

    async def test_errors_cost_no_conversation_its_engine(self) -> None:
        for seed in SEEDS:
            self.reset()
            self.allow_reroutes(1)
            rng = random.Random(seed)
            homes = {conversation: await self.route(chat(conversation)) for conversation in range(3)}
            too_slow = [200, 0.5, TOKEN]  # The client disconnects before the token.
            for number in range(30):
                client_error = rng.choice(CLIENT_ERRORS)
                self.respond_with(rng.choice([client_error, too_slow, [500, b"{}"], [503, b"{}"]]))
                await self.send(turns(str(number)), patience=0.2)
                self.assertEqual(self.paused(), [])
            self.respond_with([200, TOKEN])
            for conversation, home in homes.items():
                self.assertEqual(await self.route(chat(conversation, turn=1)), home)

    async def test_engine_that_is_only_busy_is_not_paused(self) -> None:
        await self.spread()
        self.endpoints = self.endpoints[:1]
        self.responses["a"] = [200, 10, TOKEN]
        # Five clients give up on the engine, but it serves another one while they wait.
        patient = asyncio.create_task(self.send())
        await asyncio.sleep(4)
        impatient = [self.send(turns(str(number)), patience=8) for number in range(5)]
        replies = await asyncio.gather(*impatient, patient)
        self.assertEqual([reply.status for reply in replies], [CLIENT_CLOSED] * 5 + [200])
        self.assertEqual(self.paused(), [])


class KnowledgeTest(RuleTest):
    async def test_longer_match_never_scores_less(self) -> None:
        """The expected work never rises as history or the index learns more about an engine's cache."""
        rng = random.Random(1)
        blocks = list(range(40))
        tokens = len(blocks) * 256
        end_time = 5000
        base_facts = Facts(
            prompt=Prompt(blocks, size=len(blocks) * BLOCK_BYTES, key=-1),
            prompt_tokens=tokens,
            indexed=Indexed("ok"),
            shared=Shared(),
            untracked={},
            session=None,
            threshold=0,
        )
        for _ in range(200):
            engine = Engine(url("a"), self.router.engines)
            indexed_tokens = 0
            work_after_step = []
            times = sorted(rng.uniform(0, end_time) for _ in range(6))
            for now in times:
                if rng.random() < 0.7:
                    accepted_blocks = rng.randrange(len(blocks) + 1)
                    engine.history.add(blocks[:accepted_blocks], now)
                else:
                    indexed_tokens = rng.randint(indexed_tokens, tokens)
                indexed_hit = Hit(tokens=indexed_tokens, in_memory=indexed_tokens)
                facts = replace(base_facts, indexed=Indexed("ok", {engine: indexed_hit}))
                # Every step is judged at end_time, so that aging does not affect the comparison.
                hits = expected_hits(facts, [engine], home=None, now=end_time)
                work_after_step.append(hits[engine].work(tokens))
            self.assertEqual(work_after_step, sorted(work_after_step, reverse=True))

    async def test_history_has_only_what_an_engine_has_accepted(self) -> None:
        self.endpoints = self.endpoints[:1]
        rng = random.Random(1)
        for conversation in range(30):
            script: list[Any] = rng.choice([[200, TOKEN], [200, TOKEN], [200, FOREVER], [503, b"{}"], *CLIENT_ERRORS])
            self.responses["a"] = script
            first_turn = await self.send(chat(conversation), patience=5)
            was_accepted = first_turn.body == TOKEN

            self.responses["a"] = [200, TOKEN]
            before = self.router.counts.requests["history"]
            await self.send(chat(conversation, turn=1))
            routed_by_history = self.router.counts.requests["history"] - before
            self.assertEqual(routed_by_history, 1 if was_accepted else 0)

    async def test_skipping_a_lookup_never_loses_a_document(self) -> None:
        """Two prompts share an opening. The second goes to the holder of its document, not to the first's engine."""
        for seed in SEEDS:
            self.reset()
            self.has_plugin = True
            rng = random.Random(seed)
            for number in range(8):
                opening = f"{number} " + "example " * rng.randrange(10, 3000)
                document = "document " * rng.randrange(1000, 2000)

                # The first prompt either has another document, or is only the opening, like a short greeting.
                is_greeting = len(opening) < len(document) and rng.random() < 0.5
                first_prompt = turns(opening) if is_greeting else turns(opening, "Yes.", "Another document.")
                self.found = {}
                self.prompt_tokens = 0
                first_engine = await self.route(first_prompt)

                # Another engine holds all of the second prompt, which only a lookup can reveal.
                holder = rng.choice([name for name in "abc" if name != first_engine])
                self.prompt_tokens = len(opening + document) // BYTES_PER_TOKEN
                self.found = {holder: hit(self.prompt_tokens)}
                chosen = await self.route(turns(opening, "Yes.", document), user=rng.choice(["", "ann"]))
                self.assertEqual(chosen, holder, (seed, number))

    async def test_conversation_that_must_leave_its_engine_is_looked_up(self) -> None:
        self.has_plugin = True
        self.prompt_tokens = 5000
        self.assertEqual(await self.route(chat(1)), "a")
        self.stats[url("a")].in_prefill_requests = 20
        self.found = {"c": hit(4096)}
        self.assertEqual(await self.route(chat(1, turn=1)), "c")


class LoadTest(RuleTest):
    async def test_request_waits_until_its_first_output_and_runs_until_it_ends(self) -> None:
        self.endpoints = self.endpoints[:1]
        rng = random.Random(1)
        for _ in range(40):
            # The engine may send a preamble, in up to two chunks. Its output follows at 10 s, and its ending at 20 s.
            preamble = rng.choice([b"", CREATED])
            cut = rng.randrange(len(CREATED))
            output = rng.choice([TOKEN, event(type="message_start"), event(type="response.output_item.added")])
            ending: list[Any] = rng.choice([[], [ConnectionResetError()], [FOREVER]])
            split_preamble = [chunk for chunk in (preamble[:cut], preamble[cut:]) if chunk]
            self.responses["a"] = [200, *split_preamble, 10, output, 10, *ending]
            request = asyncio.create_task(self.send())
            phases = []  # the numbers of waiting and running requests at 5 s, 15 s and 25 s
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
            system = "system " * rng.choice([1000, 10_000])
            per_second = rng.choice([1, 5])
            self.respond_with([200, 0.1, TOKEN, 5])
            requests = []
            for number in range(140):
                if number == 100:
                    self.endpoints = [*self.endpoints, SimpleNamespace(url=url("d"))]
                body = turns(f"{system}{number}" + "?" * 2000)
                requests.append(asyncio.create_task(self.route(body)))
                await asyncio.sleep(rng.expovariate(per_second))
            fair_share = 40 / 4  # The last 40 requests have four engines.
            chosen = await asyncio.gather(*requests)
            self.assertGreaterEqual(chosen.count("d"), fair_share / 2, seed)

    async def test_conversations_own_prefix_is_not_worth_computing_twice(self) -> None:
        engines = {await self.route(chat(1, turn)) for turn in range(60)}
        self.assertEqual(len(engines), 1)
