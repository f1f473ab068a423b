"""Commands for in-process engines, with fake replicas."""

from __future__ import annotations

import json
import unittest
from unittest import mock

import httpx

from fakes import Fleet, gone, hangs, says
from kvctrl import CommandResult, _commands

DONE = says({"event_id": "e", "num_tokens": 256})


async def bad_gateway(request: httpx.Request) -> httpx.Response:
    return httpx.Response(502, text="<html>Bad Gateway</html>")


class CommandTest(unittest.IsolatedAsyncioTestCase):
    async def test_result(self) -> None:
        body = {"event_id": "e", "num_tokens": 256, "warnings": ["2 chunks remain"], "remaining_chunks": 2}
        async with Fleet(a=says(body, Idempotent_Replayed="true")).client() as client:
            want = CommandResult(replica="http://a", event_id="e", num_tokens=256, warnings=("2 chunks remain",), remaining_chunks=2, replayed=True)
            self.assertEqual(await client.clear("x", event_id="e"), want)

    async def test_retries_keep_the_event_id_and_new_calls_do_not(self) -> None:
        running = says({"code": "timeout", "status": "running"}, 504)
        fleet = Fleet(a=gone, b=bad_gateway, c=says({"code": "no_leader"}, 503), d=running, e=hangs, f=DONE)
        with mock.patch.object(_commands, "HEDGE_AFTER", 0.01):
            async with fleet.client() as client:
                first = (await client.pin("x", [1])).raise_for_status()
                self.assertEqual([json.loads(request.content)["event_id"] for request in fleet.asked], [first.event_id] * 6)
                self.assertNotEqual((await client.pin("x", [1])).event_id, first.event_id)

    async def test_a_single_url_is_retried(self) -> None:
        responses = iter([bad_gateway, gone, DONE])
        async with Fleet(a=lambda request: next(responses)(request)).client() as client:
            self.assertEqual((await client.clear("x")).num_tokens, 256)

    async def test_failures_are_not_retried(self) -> None:
        detail = "a long explanation, " * 30 + "and advice"
        for http_status, code, status in (502, "interrupted", "interrupted"), (504, "timeout", "timed_out"), (409, "compressed", ""), (401, "", ""):
            fleet = Fleet(a=says({"detail": detail, "code": code, "status": status}, http_status), b=DONE)
            async with fleet.client() as client:
                result = await client.move("x", "y", [1])
            self.assertEqual((fleet.hosts(), result.code, result.error), ("a", code, f"http://a: {http_status} {detail}"))

    async def test_deadline_names_the_event_id(self) -> None:
        async with Fleet(a=hangs).client() as client:
            result = await client.compress("x", [1], deadline=0.01)
        self.assertEqual(result.code, "unknown_outcome")
        self.assertIn(f"event_id='{result.event_id}'", result.error)

    async def test_invalid_tokens_are_not_sent(self) -> None:
        fleet = Fleet(a=DONE)
        async with fleet.client() as client:
            self.assertTrue((await client.pin("x", b"odd")).error)
        self.assertEqual(fleet.hosts(), "")

    async def test_lookup_gives_the_miss_reason(self) -> None:
        async with Fleet(a=says({"layout_info": {}, "miss": "all_evicted"})).client() as client:
            self.assertEqual((await client.lookup([1])).miss, "all_evicted")
