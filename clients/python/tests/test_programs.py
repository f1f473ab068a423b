"""Runs the commands for many engines, and the README's program, against real replicas and simulated engines."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import tempfile
import unittest
from pathlib import Path

import kvctrl
from fakes import FOREVER
from replicas import BINARY, PROMPT, Replicas
from test_kvctrld import until

README = Path(__file__).parent.parent / "README.md"
ENGINES = "vllm-0", "vllm-1", "vllm-2"


@unittest.skipUnless(os.path.exists(BINARY), "make build makes bin/kvctrld")
class ProgramsTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        replicas = Replicas("--plugin", "--instances", str(len(ENGINES)))
        self.addCleanup(replicas.close)
        self.url = replicas.engines[0]
        self.servers = kvctrl.AsyncClient(replicas.servers[0], deadline=FOREVER)
        self.addAsyncCleanup(self.servers.aclose)
        self.client = kvctrl.AsyncClient(self.url, deadline=FOREVER)
        self.addAsyncCleanup(self.client.aclose)

        async def are_ready() -> bool:
            return sum(engine.has_plugin for engine in (await self.client.instances()).instances) == len(ENGINES)

        await until(are_ready)
        await self.wait_for_holders("vllm-0")
        await self.wait_for_servers(len(PROMPT))

    async def wait_for_servers(self, tokens: int) -> None:
        async def hold_tokens() -> bool:
            found = await self.servers.match(PROMPT, "sim")
            return not found.error and sum(server.tokens for server in found.instances) == tokens

        await until(hold_tokens)

    async def wait_for_holders(self, *want: str) -> None:
        async def are_holders() -> bool:
            found = await self.client.lookup(PROMPT)
            return not found.error and {holder.instance_id for holder in found.instances} == set(want)

        await until(are_holders)

    async def take_out(self, engine: str) -> int | None:
        """Returns the program's exit code."""
        (source,) = re.findall(r"```python\n(# take_out\.py.*?)```", README.read_text(), re.DOTALL)
        with tempfile.TemporaryDirectory() as directory:
            Path(directory, "prompts.json").write_text(json.dumps([PROMPT]))
            env = os.environ | {"KVCTRL_ADDR": self.url}
            quiet = asyncio.subprocess.DEVNULL
            process = await asyncio.create_subprocess_exec(sys.executable, "-c", source, engine, cwd=directory, env=env, stdout=quiet, stderr=quiet)
            return await process.wait()

    async def test_programs(self) -> None:
        self.assertEqual(await self.take_out("vllm0"), 1)
        self.assertEqual(await self.take_out("vllm-0"), 0)
        await self.wait_for_holders("vllm-0", "vllm-1")

        system_prompt = PROMPT[:256]
        pinned = await self.client.pin("vllm-?", system_prompt, ttl=3600)
        self.assertIn("1 of 3 instances; vllm-2: pinned 0 of 256 tokens: the prompt's first chunk is at", pinned.error)
        self.assertEqual([result.num_tokens for result in pinned.results], [256, 256, 0])

        for deleted_tokens in 2 * 768, 0:  # The pinned beginning stays, and is no failure.
            deleted = (await self.client.delete("vllm-*", PROMPT)).raise_for_status()
            self.assertEqual([warning.split(";")[0] for warning in deleted.warnings], [] if deleted_tokens else ["deleted nothing"])
            self.assertEqual((deleted.num_tokens, deleted.remaining_chunks), (deleted_tokens, 2))
            self.assertEqual([result.instance_id for result in deleted.results], list(ENGINES))
        self.assertEqual((await self.client.delete("vllm-0", system_prompt)).results[0].code, "no_effect")

        short = (await self.client.pin("*-0", PROMPT)).results
        self.assertEqual([(r.instance_id, r.missing_chunks, bool(r.error)) for r in short], [("MP servers", 0, False), ("vllm-0", 3, True)])
        self.assertIn("are pinned", (await self.client.delete("mp-0", PROMPT)).error)

        # Either port leads to both planes, and one release ends a pin that was repeated.
        await self.servers.pin("*-0", PROMPT)
        for want in (256, 4), (0, 0):
            unpinned = (await self.servers.unpin("*-0", PROMPT)).raise_for_status()
            self.assertEqual((unpinned.num_tokens, unpinned.num_keys), want)
        self.assertEqual((await self.servers.unpin("vllm-0", system_prompt)).raise_for_status().num_tokens, 256)
        (await self.servers.lease(PROMPT, "sim", 600, deadline=FOREVER)).raise_for_status()
        released = (await self.client.unpin_all("*")).raise_for_status()
        self.assertEqual((released.num_tokens, released.num_keys), (256, 4))
        (await self.client.delete("*", PROMPT)).raise_for_status()
        await self.wait_for_holders()
        await self.wait_for_servers(0)
        (await self.client.delete("*", PROMPT)).raise_for_status()
        self.assertEqual((await self.client.delete("other-*", PROMPT)).code, "unknown_instance")


if __name__ == "__main__":
    unittest.main()
