"""Tenants, tags and adapters in requests, with fake replicas."""

from __future__ import annotations

import json
import unittest

from fakes import Fleet, says
from kvctrl import Adapter

SQL = Adapter("sql", "/adapters/sql")
SQL_TAG = "f1e373e435c011e6d47be051d306fe17"
RESPONSE = says({"num_tokens": 1, "layout_info": {}, "instances": {}, "workers": [{"releases_pins": True, "plugin_protocol": 5}]})


class ScopeTest(unittest.IsolatedAsyncioTestCase):
    async def test_every_method_with_a_prompt_sends_its_scope(self) -> None:
        calls: list[tuple[str, tuple[object, ...], dict[str, object]]] = [
            ("lookup", ([1],), {}),
            ("move", ("a", "b", [1]), {}),
            ("pin", ("a", [1]), {}),
            ("pin", ("a", [1]), {"ttl": 60}),
            ("unpin", ("a", [1]), {}),
            ("clear", ("a", [1]), {}),
            ("compress", ("a", [1]), {}),
            ("decompress", ("a", [1]), {}),
            ("query", ([1], "m"), {}),
            ("match", ([1], "m"), {}),
            ("lease", ([1], "m", 60), {}),
        ]
        fleet = Fleet(a=RESPONSE)
        async with fleet.client() as client:
            for method, args, options in calls:
                with self.subTest(method=method, **options):
                    fleet.asked.clear()
                    await getattr(client, method)(*args, cache_salt="alice", tags={"app": "chat"}, adapter=SQL, **options)
                    body = json.loads(fleet.asked[-1].content)
                    self.assertEqual((body["cache_salt"], body["tags"]), ("alice", {"app": "chat", "lora": SQL_TAG}))

    async def test_a_lookup_without_a_scope_has_only_tokens(self) -> None:
        fleet = Fleet(a=RESPONSE)
        async with fleet.client() as client:
            await client.lookup([1], cache_salt="", tags={})
        self.assertEqual(fleet.asked[0].content, b'{"tokens":[1]}')

    async def test_two_adapters_are_an_error(self) -> None:
        fleet = Fleet(a=RESPONSE)
        async with fleet.client() as client:
            self.assertIn("another adapter", (await client.lookup([1], tags={"lora": "5b0c"}, adapter=SQL)).error)
            self.assertIn("another adapter", (await client.pin("a", [1], tags={"lora": "5b0c"}, adapter=SQL)).error)
        self.assertEqual(fleet.asked, [])


if __name__ == "__main__":
    unittest.main()
