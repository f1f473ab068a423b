"""Runs every command against three real replicas, and kills the leader during each.

A relay in front of the simulated engines records what they receive, to show that no command arrives twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import unittest
import uuid
from collections.abc import Awaitable, Callable

import httpx

import kvctrl
from fakes import FOREVER
from replicas import BINARY, Replicas
from test_kvctrld import until

LEADER = 2  # The engines report to replica 0, so that no event is lost.
# The two prompts that the engines hold.
FIRST = range(2000, 2512)
SECOND = range(3000, 3512)
COMMANDS: dict[str, Callable[[kvctrl.AsyncClient], Awaitable[kvctrl.CommandResult]]] = {
    "Move": lambda client: client.move("e-0", "e-1", FIRST, copy=True),  # Without copy, a move takes two messages.
    "Pin": lambda client: client.pin("e-0", FIRST, event_id=uuid.uuid4().hex),  # Without an ID, it would be repeated.
    "Compress": lambda client: client.compress("e-0", SECOND),
    "Decompress": lambda client: client.decompress("e-0", SECOND),
    "Clear": lambda client: client.clear("e-0"),
}


def advertise_relay(registration: bytes) -> bytes:
    """Changes the field ip of a worker's MessagePack registration to the address of the relays."""
    return registration.replace(b"\xa2ip\xa9127.0.0.1", b"\xa2ip\xa9127.0.0.2")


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
        await self.relay(ports["reply"], advertise_relay)
        prompts = [f"--prompt={prompt[0]}..{prompt[-1]}" for prompt in (FIRST, SECOND)]
        addresses = ["--ip=127.0.0.1", f"--pull=127.0.0.1:{ports['pull']}", f"--reply=127.0.0.2:{ports['reply']}"]
        fleet = ["--name=e-", "--instances=2", "--rate=-1", "--heartbeat=0"]
        self.replicas.run("counted", "simulate", *fleet, *addresses, *prompts)

        async def is_indexed() -> bool:
            response = await self.http.post("/lookup", json={"tokens": list(SECOND)})
            return response.is_success and "e-0" in response.json()["layout_info"]

        await until(is_indexed)
        for worker in (await self.http.get("/controller/workers")).json()["workers"]:
            if worker["ip"] == "127.0.0.2":
                await self.relay(worker["port"], self.record)

    async def relay(self, port: int, on_request: Callable[[bytes], bytes]) -> None:
        """Forwards a port of 127.0.0.2 to 127.0.0.1, and passes the data in that direction through on_request."""

        async def pump(
            source: asyncio.StreamReader, sink: asyncio.StreamWriter, change: Callable[[bytes], bytes]
        ) -> None:
            with contextlib.closing(sink), contextlib.suppress(OSError):
                while data := await source.read(1 << 16):
                    sink.write(change(data))

        async def serve(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
            with contextlib.suppress(OSError, asyncio.CancelledError):
                from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
                await asyncio.gather(pump(from_client, to_server, on_request), pump(from_server, to_client, bytes))

        server = await asyncio.start_server(serve, "127.0.0.2", port)
        self.addCleanup(server.close)

    def record(self, data: bytes) -> bytes:
        before = self.commands_received()
        self.received += data
        if self.kill_on_arrival and self.commands_received() != before:
            self.replicas.running[LEADER].kill()
        return data

    def commands_received(self) -> list[str]:
        """Returns the names of the commands that have reached the engines, in order."""
        names = "|".join(COMMANDS)
        return re.findall(f"({names})WorkerMsg", self.received.decode("latin-1"))

    async def restore_leader(self) -> None:
        """Restarts the replica LEADER if it was killed, and makes it the leader."""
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
            leader = self.replicas.running[LEADER]
            self.assertFalse(leader.running(), f"the leader was not killed during {results[-1]}")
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
        compress_result = results[2]
        self.assertIn("decompress", " ".join(compress_result.warnings))
        for result in results[:1] + results[2:]:  # The pin has an ID of its own.
            replay_warnings = [warning for warning in result.warnings if result.event_id in warning]
            self.assertEqual(replay_warnings, [], "the client's own retry is no reason to warn")

    async def test_leader_dies_while_the_engine_works(self) -> None:
        self.kill_on_arrival = True
        results = await self.run_all(self.http)
        self.assertEqual([r.code for r in results], ["interrupted"] * len(COMMANDS))
