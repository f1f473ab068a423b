"""Every command against three real replicas whose leader is killed. A relay counts what reaches the engine."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import unittest
from collections.abc import Awaitable, Callable

import httpx

import kvctrl
from fakes import FOREVER
from replicas import BINARY, Replicas
from test_kvctrld import until

LEADER = 2  # The engines report to replica 0, so that no event is lost.
FIRST, SECOND = range(2000, 2512), range(3000, 3512)
COMMANDS: dict[str, Callable[[kvctrl.AsyncClient], Awaitable[kvctrl.CommandResult]]] = {
    "Move": lambda client: client.move("e-0", "e-1", FIRST, copy=True),  # Without copy, a move takes two messages.
    "Pin": lambda client: client.pin("e-0", FIRST),
    "Compress": lambda client: client.compress("e-0", SECOND),
    "Decompress": lambda client: client.decompress("e-0", SECOND),
    "Clear": lambda client: client.clear("e-0"),
}


@unittest.skipUnless(os.path.exists(BINARY), "make build makes bin/kvctrld")
class FailoverTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        self.replicas = Replicas()
        self.addCleanup(self.replicas.close)
        self.http = httpx.AsyncClient(base_url=self.replicas.engines[0], timeout=FOREVER, trust_env=False)
        self.addAsyncCleanup(self.http.aclose)
        self.received = b""
        self.kill_on_arrival = False
        await self.restore_leader()

        # The engines appear to register on 127.0.0.2, where relays take their commands.
        ports = self.replicas.ports[0]
        await self.relay(ports["reply"], lambda data: data.replace(b"\xa2ip\xa9127.0.0.1", b"\xa2ip\xa9127.0.0.2"))
        prompts = [f"--prompt={prompt[0]}..{prompt[-1]}" for prompt in (FIRST, SECOND)]
        addresses = ["--ip=127.0.0.1", f"--pull=127.0.0.1:{ports['pull']}", f"--reply=127.0.0.2:{ports['reply']}"]
        self.replicas.run("counted", "simulate", "--name=e-", "--instances=2", "--rate=-1", "--heartbeat=0", *addresses, *prompts)

        async def is_indexed() -> bool:
            response = await self.http.post("/lookup", json={"tokens": list(SECOND)})
            return response.is_success and "e-0" in response.json()["layout_info"]

        await until(is_indexed)
        for worker in (await self.http.get("/controller/workers")).json()["workers"]:
            if worker["ip"] == "127.0.0.2":
                await self.relay(worker["port"], self.record)

    async def relay(self, port: int, on_request: Callable[[bytes], bytes]) -> None:
        """Forwards a port of 127.0.0.2 to 127.0.0.1."""

        async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter, change: Callable[[bytes], bytes]) -> None:
            with contextlib.closing(sink), contextlib.suppress(OSError):
                while data := await source.read(1 << 16):
                    sink.write(change(data))

        async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError, asyncio.CancelledError):
                from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
                await asyncio.gather(pump(from_client, to_server, on_request), pump(from_server, to_client, bytes))

        self.addCleanup((await asyncio.start_server(serve, "127.0.0.2", port)).close)

    def record(self, data: bytes) -> bytes:
        before = self.commands_received()
        self.received += data
        if self.kill_on_arrival and self.commands_received() != before:
            self.replicas.running[LEADER].kill()
        return data

    def commands_received(self) -> list[str]:
        return re.findall(f"({'|'.join(COMMANDS)})WorkerMsg", self.received.decode("latin-1"))

    async def restore_leader(self) -> None:
        if not self.replicas.running[LEADER].running():
            self.replicas.running[LEADER] = self.replicas.start(LEADER)
        url = self.replicas.engines[LEADER]

        async def leads() -> bool:
            with contextlib.suppress(httpx.HTTPError):
                for replica in self.replicas.engines:
                    (await self.http.get(replica + "/readyz")).raise_for_status()
                status = (await self.http.get(url + "/admin/status")).json()
                if status["role"] == "leader":
                    return True
                await self.http.post("/admin/transfer", json={"node_id": status["node_id"]})
            return False

        await until(leads)

    async def run_all(self, http: httpx.AsyncClient) -> list[kvctrl.CommandResult]:
        results = []
        for command in COMMANDS.values():
            async with kvctrl.AsyncClient(reversed(self.replicas.engines), http=http) as client:
                results.append(await command(client))
            self.assertFalse(self.replicas.running[LEADER].running(), f"the leader was not killed during {results[-1]}")
            await self.restore_leader()
        self.assertEqual(self.commands_received(), list(COMMANDS))
        return results

    async def test_leader_dies_before_its_response_arrives(self) -> None:
        async def lose_first(response: httpx.Response) -> None:
            if response.is_success and self.replicas.running[LEADER].running():
                self.replicas.running[LEADER].kill()
                raise httpx.ReadError("connection reset")

        async with httpx.AsyncClient(event_hooks={"response": [lose_first]}, trust_env=False) as http:
            results = await self.run_all(http)
        self.assertEqual([(r.error, r.num_tokens, r.replayed) for r in results], [("", 512, True)] * len(COMMANDS))
        self.assertIn("decompress", " ".join(results[2].warnings))
        self.assertEqual([w for r in results for w in r.warnings if r.event_id in w], [], "the client's own retry is no reason to warn")

    async def test_leader_dies_while_the_engine_works(self) -> None:
        self.kill_on_arrival = True
        results = await self.run_all(self.http)
        self.assertEqual([r.code for r in results], ["interrupted"] * len(COMMANDS))
