"""Tests the client with real replicas. The simulated engine vllm-0 and the MP server mp-0 hold PROMPT."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import time
import unittest
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import kvctrl
from fakes import FOREVER
from kvctrl import Holder, Instance, Reach
from replicas import BINARY, PROMPT, Replicas

HERE = os.path.dirname(os.path.abspath(__file__))


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    async def poll() -> None:
        while not await condition():
            await asyncio.sleep(0.02)

    await asyncio.wait_for(poll(), FOREVER)


async def is_indexed(controller: kvctrl.AsyncClient, coordinator: kvctrl.AsyncClient) -> bool:
    if not (await controller.lookup(PROMPT)).instances:
        return False
    return bool((await coordinator.match(PROMPT, "sim")).instances)


@unittest.skipUnless(os.path.exists(BINARY), "make build makes bin/kvctrld")
class KvctrldTest(unittest.IsolatedAsyncioTestCase):
    replicas: Replicas

    @classmethod
    def setUpClass(cls) -> None:
        cls.replicas = Replicas()
        cls.addClassCleanup(cls.replicas.close)

    async def wait_for_prompt(self) -> None:
        """Waits until every replica has indexed the prompt in both planes."""
        for engines_url, servers_url in zip(self.replicas.engines, self.replicas.servers):
            async with (
                kvctrl.AsyncClient(engines_url, deadline=1) as controller,
                kvctrl.AsyncClient(servers_url, deadline=1) as coordinator,
            ):
                await until(partial(is_indexed, controller, coordinator))

    async def test_questions(self) -> None:
        await self.wait_for_prompt()
        async with kvctrl.AsyncClient(self.replicas.engines, deadline=FOREVER) as client:
            found = (await client.lookup(PROMPT)).raise_for_status()
            self.assertEqual(found.instances, (Holder("vllm-0", "LocalCPUBackend", 1024),))
            reach = (await client.query(PROMPT, "any")).raise_for_status().instances
            self.assertEqual(reach["vllm-0"], Reach(1024, gpu=0, cpu=1024, disk=1024))
            engines = (await client.instances(deadline=FOREVER)).raise_for_status().instances
            self.assertEqual(engines, (Instance("vllm-0", "127.0.0.1", ranks=1, chunks={"LocalCPUBackend": 4}),))
        async with kvctrl.AsyncClient(",".join(self.replicas.servers), deadline=FOREVER) as client:
            reach = (await client.query(PROMPT, "sim")).raise_for_status().instances
            self.assertEqual(reach["mp-0"], Reach(1024, gpu=0, cpu=1024, disk=1024))
            (server,) = (await client.match(PROMPT, "sim")).raise_for_status().instances
            self.assertEqual((server.instance_id, server.tokens, server.l1), ("mp-0", 1024, 1024))
            servers = (await client.instances(deadline=FOREVER)).raise_for_status().instances
            self.assertEqual(servers, (Instance("mp-0", server.ip, server.http_port),))

            async def known() -> bool:
                return await client.instance(f"{server.ip}:{server.http_port}") == "mp-0"

            await until(known)

    async def test_leases(self) -> None:
        """Takes, extends and releases leases, and checks the errors of invalid ones."""
        await self.wait_for_prompt()
        async with kvctrl.AsyncClient(self.replicas.servers, deadline=FOREVER) as client:
            before = time.time()
            lease = await client.lease(PROMPT, "sim", 600, renew=True, prefetch_to="mp-0", deadline=FOREVER)
            lease.raise_for_status()
            self.assertTrue(before + 600 <= lease.expires_at <= time.time() + 602, lease)
            self.assertGreater(lease.chunks, 0)
            self.assertEqual(lease.stored, lease.chunks)

            # A shorter lease on the same prompt does not shorten the first, which the prefetch's read may have renewed.
            again = (await client.lease(PROMPT, "sim", 60, deadline=FOREVER)).raise_for_status()
            self.assertTrue(lease.expires_at <= again.expires_at <= time.time() + 602, (lease, again))
            self.assertEqual(again.pin_id, lease.pin_id)

            # A lease with its own ID is independent of the first.
            named = (await client.lease(PROMPT, "sim", 60, pin_id="agent:1", deadline=FOREVER)).raise_for_status()
            self.assertEqual(named.pin_id, "agent:1")
            self.assertLess(named.expires_at, lease.expires_at)

            # A lease can be released only once.
            for pin_id, released in ("agent:1", True), ("agent:1", False), (lease.pin_id, True):
                result = await client.release(pin_id, deadline=FOREVER)
                self.assertEqual(result.raise_for_status().released, released, pin_id)

            # A refusal is not a failure of the replica, so the client does not try another.
            refused = await client.lease(PROMPT, "sim", 60, prefetch_to="mp-9", deadline=FOREVER)
            self.assertEqual((refused.expires_at, refused.replica), (0.0, lease.replica))
            self.assertIn("mp-9", refused.error)

            misspelled = (await client.lease(PROMPT, "smi", 1, deadline=FOREVER)).raise_for_status()
            self.assertEqual(misspelled.stored, 0)
            self.assertIn("a lease of 0 seconds", (await client.lease(PROMPT, "sim", 0)).error)

    async def test_lease_follows_a_conversation(self) -> None:
        await self.wait_for_prompt()
        async with kvctrl.AsyncClient(self.replicas.servers, deadline=FOREVER) as client:

            async def lease(tokens: list[int], salt: str, **more: Any) -> Any:
                return await client.lease(tokens, "sim", 60, pin_id="chat", cache_salt=salt, deadline=FOREVER, **more)

            # Two tenants use the same ID. Each lease grows by one chunk with every turn.
            for salt in "a+b", "":
                for turns in 1, 2:
                    leased = await lease([7] * 256 * turns, salt)
                    self.assertEqual(leased.raise_for_status().chunks, turns)
            self.assertIn("another prompt", (await lease([8] * 256, "")).error)
            self.assertEqual((await lease([8] * 256, "", replace=True)).raise_for_status().chunks, 1)
            self.assertIn("several tenants", (await client.release("chat", deadline=FOREVER)).error)
            for salt, released in ("a+b", True), ("a+b", False), ("", True):
                result = await client.release("chat", cache_salt=salt, deadline=FOREVER)
                self.assertEqual(result.raise_for_status().released, released, salt)

    async def test_copying(self) -> None:
        """The only MP server already holds every chunk, so a warm-up copies nothing."""
        await self.wait_for_prompt()
        async with kvctrl.AsyncClient(self.replicas.servers, deadline=FOREVER) as client:
            copied = (await client.warm("mp-0", deadline=FOREVER)).raise_for_status()
            self.assertEqual((copied.status, copied.copied_bytes, copied.unsaved), ("done", 0, ()))
            self.assertIn("mp-9", (await client.drain("mp-9")).error)

    async def test_purge(self) -> None:
        await self.wait_for_prompt()
        async with kvctrl.AsyncClient(self.replicas.servers, deadline=FOREVER) as client:
            everything = (await client.preview_purge(model_name="sim", deadline=FOREVER)).raise_for_status()
            self.assertGreater(everything.keys, 0)
            self.assertIn("cache_salt", (await client.purge()).error)
            (await client.lease([9] * 256, "sim", 600, cache_salt="leaver", deadline=FOREVER)).raise_for_status()
            self.assertEqual((await client.preview_purge(cache_salt="leaver", deadline=FOREVER)).pins, 1)
            self.assertIn("pinned", (await client.purge(cache_salt="leaver")).error)
            self.assertEqual((await client.preview_purge(model_name="sim", deadline=FOREVER)).keys, everything.keys)

    async def test_a_replica_is_killed(self) -> None:
        """Every lookup succeeds, and the client returns to the replica after it has restarted."""
        await self.wait_for_prompt()
        first = self.replicas.engines[0]
        killed = asyncio.Event()
        async with kvctrl.AsyncClient(self.replicas.engines, deadline=FOREVER, hedge_after=FOREVER) as client:

            async def ask() -> None:
                lookups_since_kill = 0
                while lookups_since_kill < 50:
                    if killed.is_set():
                        lookups_since_kill += 1
                    found = (await client.lookup(PROMPT)).raise_for_status()
                    self.assertEqual(found.instances[0].instance_id, "vllm-0")

            asking = [asyncio.ensure_future(ask()) for _ in range(4)]
            self.assertEqual((await client.lookup(PROMPT)).replica, first)
            self.replicas.running[0].kill()
            killed.set()
            await asyncio.gather(*asking)
            self.assertNotEqual((await client.lookup(PROMPT)).replica, first)

            self.replicas.running[0] = self.replicas.start(0)

            async def back() -> bool:
                return (await client.lookup(PROMPT)).raise_for_status().replica == first

            await until(back)

    async def test_readme(self) -> None:
        """The README's lookups print what it promises. test_programs.py runs its other examples."""
        await self.wait_for_prompt()
        with open(os.path.join(HERE, "..", "README.md")) as f:
            examples = re.findall(r"```python\n(import .*?)```", f.read(), re.DOTALL)
        env = os.environ | {"KVCTRL_ADDR": ",".join(self.replicas.engines)}
        for example, want in zip(examples, ("vllm-0 1024\n", "mp-0 127.0.0.1 1024\n"), strict=True):
            for i, url in enumerate(self.replicas.servers, 1):
                example = example.replace(f"http://10.0.0.{i}:9300", url)
            self.assertNotIn("10.0.0.", example)
            example = example.replace("AsyncClient(", f"AsyncClient(deadline={FOREVER}, urls=")
            process = await asyncio.create_subprocess_exec(
                sys.executable, "-c", example, env=env, stdout=asyncio.subprocess.PIPE
            )
            printed, _ = await process.communicate()
            self.assertEqual(printed.decode(), want)


if __name__ == "__main__":
    unittest.main()
