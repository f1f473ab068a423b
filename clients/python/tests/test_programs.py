"""Runs the README's programs against real replicas, simulated engines and a stand-in for vLLM's HTTP API."""

from __future__ import annotations

import asyncio
import json
import os
import re
import sys
import tempfile
import threading
import unittest
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx

import kvctrl
from fakes import FOREVER
from replicas import BINARY, PROMPT, Replicas
from test_kvctrld import until

README = Path(__file__).parent.parent / "README.md"
ENGINES = "vllm-0", "vllm-1", "vllm-2"


class FakeVllm(ThreadingHTTPServer):
    """Serves each engine's API below its name. A request makes the engine cache the prompt, by copying it from vllm-0."""

    def __init__(self, kvctrl_url: str) -> None:
        super().__init__(("127.0.0.1", 0), VllmHandler)
        self.kvctrl_url = kvctrl_url
        self.resets: Counter[str] = Counter()


class VllmHandler(BaseHTTPRequestHandler):
    server: FakeVllm

    def do_POST(self) -> None:
        _, engine, route = self.path.split("/", 2)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        response: dict[str, Any] = {}
        if route == "reset_prefix_cache":
            self.server.resets[engine] += 1
            response["success"] = self.server.resets[engine] > 1  # Running requests make a reset fail.
        elif route != "v1/completions":
            return self.send_error(404)
        elif engine != "vllm-0":
            copy = {"old_position": ["vllm-0", "local_cpu"], "new_position": [engine, "local_cpu"], "copy": True}
            copy_prompt = {**copy, "tokens": json.loads(body)["prompt"]}
            httpx.post(f"{self.server.kvctrl_url}/move", json=copy_prompt, timeout=FOREVER, trust_env=False).raise_for_status()
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(response).encode())

    def log_message(self, format: str, *args: Any) -> None:
        pass


@unittest.skipUnless(os.path.exists(BINARY), "make build makes bin/kvctrld")
class ProgramsTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        replicas = Replicas("--plugin", "--instances", str(len(ENGINES)))
        self.addCleanup(replicas.close)
        self.url = replicas.engines[0]
        self.client = kvctrl.AsyncClient(self.url, deadline=FOREVER)
        self.addAsyncCleanup(self.client.aclose)

        self.vllm = FakeVllm(self.url)
        threading.Thread(target=self.vllm.serve_forever).start()
        self.addCleanup(self.vllm.server_close)
        self.addCleanup(self.vllm.shutdown)

        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)
        (self.directory / "prompts.json").write_text(json.dumps([PROMPT]))
        self.unused_programs = set()
        for name, source in re.findall(r"```python\n# (\w+\.py)(.*?)```", README.read_text(), re.DOTALL):
            source = source.replace(":8000", f":{self.vllm.server_port}/{{engine.instance_id}}")
            (self.directory / name).write_text("#" + source)
            self.unused_programs.add(name)

        async def are_ready() -> bool:
            return sum(engine.has_plugin for engine in (await self.client.instances()).instances) == len(ENGINES)

        await until(are_ready)
        await self.wait_for_holders("vllm-0")

    async def wait_for_holders(self, *want: str) -> None:
        async def are_holders() -> bool:
            found = await self.client.lookup(PROMPT)
            return not found.error and {holder.instance_id for holder in found.instances} == set(want)

        await until(are_holders)

    async def run_program(self, name: str, *arguments: str) -> None:
        env = os.environ | {"KVCTRL_ADDR": self.url, "MODEL": "sim", "NO_PROXY": "127.0.0.1"}
        process = await asyncio.create_subprocess_exec(
            sys.executable, name, *arguments, cwd=self.directory, env=env, stdout=asyncio.subprocess.PIPE
        )
        printed, _ = await process.communicate()
        self.assertEqual(process.returncode, 0, f"{name} printed {printed.decode()}")
        self.unused_programs.discard(name)

    async def test_programs(self) -> None:
        await self.run_program("warm.py", "vllm-1")
        await self.wait_for_holders("vllm-0", "vllm-1")

        (await self.client.clear("vllm-1")).raise_for_status()
        await self.wait_for_holders("vllm-0")
        await self.run_program("take_out.py", "vllm-0")
        await self.wait_for_holders("vllm-0", "vllm-1")

        await self.run_program("keep_pinned.py")  # vllm-2 has not cached the prompt yet.
        for engine in ENGINES:
            (pin,) = (await self.client.pins(engine)).raise_for_status().pins
            self.assertEqual(pin.num_tokens, len(PROMPT))
            self.assertIsNotNone(pin.expires_in)

        await self.run_program("erase.py")
        await self.wait_for_holders()
        self.assertEqual(self.vllm.resets, dict.fromkeys(ENGINES, 2))
        async with httpx.AsyncClient(timeout=FOREVER, trust_env=False) as http:
            clears = (await http.get(f"{self.url}/events?kind=clear&consistency=linearizable")).json()["events"]
        on_disk = {clear["source"]["instance_id"] for clear in clears if clear["source"]["location"] == "LocalDiskBackend"}
        self.assertEqual(on_disk, set(ENGINES))
        self.assertEqual(self.unused_programs, {"fleet.py"})


if __name__ == "__main__":
    unittest.main()
