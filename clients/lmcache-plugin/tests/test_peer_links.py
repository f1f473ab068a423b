"""Tests that no failure of a connection outlasts its cause, and that a peer which is gone leaves nothing behind."""

import asyncio
import contextlib
import os
import re
import socket
import sys
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from fake_fleet import Fleet, until
from fake_nixl import nixlRemoteDisconnectError
from kvctrl_lmcache._peers import _handshake, _links, _nixl

LINK = "link"
PATIENT = 600


class LinksTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        patch = mock.patch.object(_links, "_logger")
        self.logger = patch.start()
        self.addCleanup(patch.stop)
        self.distrust = mock.patch.object(_links, "TRUST_SECONDS", 0)
        self.distrust.start()
        self.addCleanup(self.distrust.stop)
        self.fleet = Fleet()
        self.a: Any = self.fleet.add("a")
        self.b: Any = self.fleet.add("b")
        await self.a.shake_hands("b", LINK)

    async def transfer(self, rank: Any, seconds: float = PATIENT) -> None:
        async with _links.transferring(rank, LINK, seconds):
            await rank.async_batched_read([], {"sender_id": LINK, "remote_indexes": []})

    def sweep(self, rank: Any) -> None:
        _links.of(rank).sweep()

    def assert_has_nothing(self, rank: Any) -> None:
        self.assertEqual((rank.nixl_agent.endpoints, rank.nixl_agent.handles, rank.remote_xfer_handlers_dict), ({}, set(), {}))

    async def test_broken_connection_costs_no_transfer_in_either_direction(self) -> None:
        for rank in self.a, self.b:
            rank.nixl_agent.break_connections()
            await self.transfer(rank)
            self.assertEqual(len(rank.nixl_agent.handles), 1)

    async def test_connection_that_has_just_worked_is_probed_again_only_after_a_failure(self) -> None:
        agent = self.a.nixl_agent
        with mock.patch.object(_links, "TRUST_SECONDS", PATIENT), mock.patch.object(agent, "initialize_xfer", wraps=agent.initialize_xfer) as probes:
            for _ in range(3):
                await self.transfer(self.a)
            self.assertEqual(probes.call_count, 1)
            agent.break_connections()
            with self.assertRaises(nixlRemoteDisconnectError):
                await self.transfer(self.a)
            await self.transfer(self.a)

    async def test_working_connection_is_never_replaced(self) -> None:
        endpoints = list(self.a.nixl_agent.endpoints.values())
        for _ in range(3):
            await self.a.shake_hands("b", LINK)
            self.sweep(self.a)
            await self.transfer(self.a)
        self.assertEqual(list(self.a.nixl_agent.endpoints.values()), endpoints)
        self.assertEqual([len(rank.nixl_agent.handles) for rank in (self.a, self.b)], [1, 1])

    async def test_rejecting_peer_is_forgotten_until_its_next_handshake(self) -> None:
        self.b.nixl_agent.rejects = True
        with self.assertRaisesRegex(ConnectionError, "cannot reach b: .* on all ports"):
            await self.transfer(self.a)
        self.assert_has_nothing(self.a)
        self.b.nixl_agent.rejects = False
        await self.b.shake_hands("a", LINK)
        await self.transfer(self.a)

    async def test_dropped_packets_leave_one_probe_and_no_transfer(self) -> None:
        self.b.nixl_agent.drops = True
        for _ in range(3):
            self.sweep(self.a)
            with self.assertRaisesRegex(ConnectionError, "cannot reach b: it does not respond"):
                await self.transfer(self.a, seconds=0.001)
        self.assertEqual((self.a.transfers, len(self.a.nixl_agent.handles)), (0, 2))
        self.b.nixl_agent.drops = False
        await self.transfer(self.a)

    async def test_only_a_connection_that_has_never_worked_is_aborted(self) -> None:
        await self.transfer(self.b)
        self.a.nixl_agent.drops = self.b.nixl_agent.drops = True
        abort = mock.Mock(side_effect=lambda _: self.a.nixl_agent.break_connections())
        with mock.patch.object(_links, "CONNECT_SECONDS", 0), mock.patch.object(_nixl, "abort_sockets", abort):
            self.sweep(self.b)
            with self.assertRaisesRegex(ConnectionError, "DISCONNECT"):
                await self.transfer(self.a)
        self.assert_has_nothing(self.a)
        self.assertEqual({call.args[0] for call in abort.call_args_list}, {self.b.nixl_agent.name})

    async def test_connection_is_kept_until_its_transfers_have_ended(self) -> None:
        await self.a.shake_hands("b", "other")
        async with _links.transferring(self.a, "other", PATIENT):
            self.b.nixl_agent.rejects = True
            with self.assertRaises(ConnectionError):
                await self.transfer(self.a, seconds=0.01)
            self.assertEqual(len(self.a.nixl_agent.handles), 2)
        await until(lambda: not self.a.nixl_agent.endpoints)
        self.assert_has_nothing(self.a)

    async def test_link_runs_one_transfer(self) -> None:
        async with _links.transferring(self.a, LINK, PATIENT):
            with self.assertRaisesRegex(RuntimeError, "an earlier transfer with b"):
                await self.transfer(self.a)
        await self.transfer(self.a)

    async def test_agent_that_nixl_has_dropped_gets_new_handles(self) -> None:
        for shakes_hands in False, True:
            self.a.nixl_agent.endpoints.clear()
            if shakes_hands:
                await self.a.shake_hands("b", LINK)
            await self.transfer(self.a)

    async def test_departed_peer_leaves_nothing(self) -> None:
        self.a.nixl_agent.rejects = True
        self.sweep(self.b)
        await until(lambda: not self.b.nixl_agent.endpoints)
        self.assert_has_nothing(self.b)
        self.assertIn("a", self.logger.warning.call_args.args)

    async def test_restarted_peer_replaces_its_predecessor(self) -> None:
        self.a.nixl_agent.rejects = True
        restarted = self.fleet.add("a")
        await restarted.shake_hands("b", LINK)
        self.sweep(self.b)
        await until(lambda: list(self.b.nixl_agent.endpoints) == [restarted.nixl_agent.name])
        await self.transfer(self.b)
        self.assertEqual(len(self.b.nixl_agent.handles), 1)

    async def test_abandoned_handshake_leaves_nothing(self) -> None:
        rank: Any = self.fleet.add("c")
        _handshake.respond(rank, {"type": "NixlInitRequest", "local_meta_bytes": self.a.nixl_agent.name}, "a")
        self.sweep(rank)
        self.assertEqual(len(rank.nixl_agent.endpoints), 1, "the handshake may still be completed")
        with mock.patch.object(_links, "ABANDONED_SECONDS", -1):
            self.sweep(rank)
        self.assert_has_nothing(rank)

    async def test_connection_that_is_refused_during_the_handshake_is_explained(self) -> None:
        rank: Any = self.fleet.add("c")
        rank.nixl_agent.add_remote_agent = mock.Mock(side_effect=nixlRemoteDisconnectError)
        with self.assertRaisesRegex(ConnectionError, "cannot reach b: .* on all ports"):
            await rank.shake_hands("b", LINK)
        self.assert_has_nothing(rank)

    async def test_handshake_with_itself_fails(self) -> None:
        rank = self.fleet.add("c")
        with self.assertRaisesRegex(RuntimeError, "the handshake has failed: the engine has reached itself"):
            await rank.shake_hands("c", LINK)
        self.assert_has_nothing(rank)


class AgentTest(unittest.TestCase):
    def test_only_the_agent_of_the_p2p_backend_is_configured(self) -> None:
        def create_agent(_name: str, config: Any) -> tuple[int, dict[str, str]]:
            return config.pthrDelay, {name: value for name, value in os.environ.items() if name.startswith("UCX_")}

        bindings = SimpleNamespace(nixlAgent=create_agent)
        agents = []

        def create() -> None:
            agents.append(bindings.nixlAgent("agent", SimpleNamespace(pthrDelay=0)))

        own = {"UCX_TCP_USER_TIMEOUT": "1s"}
        with (mock.patch.dict(sys.modules, {"nixl": mock.Mock(__spec__=mock.Mock()), "nixl._api": mock.Mock(nixlBind=bindings)}),
              mock.patch.dict(os.environ, own, clear=True)):
            _nixl.create_backend(create)
            create()
        self.assertEqual(agents, [(_nixl.PROGRESS_DELAY_MICROSECONDS, _nixl.UCX_DEFAULTS | own), (0, own)])

    def test_memory_is_loaded_only_if_the_connection_has_not_failed(self) -> None:
        head, name, tail = _nixl.NAME_PREFIX + (36).to_bytes(8, "little"), 36 * b"n", b"|Conns" + _nixl.MEMORY_TAG

        def add(is_name_rejected: bool, is_connected: bool) -> tuple[list[bytes], int]:
            """Returns the metadata that NIXL has accepted, and the number of connections that have been closed."""
            agent = mock.MagicMock(send_notif=mock.Mock(side_effect=None if is_connected else ConnectionError))
            agent.get_partial_agent_metadata.return_value = b"own" + _nixl.MEMORY_TAG + b"none"
            agent.add_remote_agent.side_effect = [RuntimeError] * is_name_rejected + [b"peer"] * 2
            with mock.patch.object(_nixl, "_upstream"), contextlib.suppress(ConnectionError):
                self.assertEqual(_nixl.add_agent(agent, head + name + tail + b"pages"), b"peer")
            return [call.args[0] for call in agent.add_remote_agent.call_args_list[is_name_rejected:]], agent.remove_remote_agent.call_count

        self.assertEqual(add(False, True), ([head + name + tail + b"none", head + name + tail + b"pages"], 0))
        self.assertEqual(add(False, False), ([head + name + tail + b"none"], 1))
        (address, whole), _ = add(True, True)
        self.assertRegex(address, re.escape(head) + b"[0-9a-f]{36}" + re.escape(tail + b"none"))
        self.assertEqual(whole, address.removesuffix(b"none") + b"pages")

    @unittest.skipUnless(sys.platform == "linux", "engines run on Linux")
    def test_abort_spares_other_peers_and_other_libraries(self) -> None:
        def connect(server: socket.socket, timeout_ms: int) -> socket.socket:
            client = socket.create_connection(server.getsockname())
            self.addCleanup(client.close)
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)
            return client

        with socket.create_server(("127.0.0.1", 0)) as peer, socket.create_server(("127.0.0.1", 0)) as other:
            stuck, spared = connect(peer, 30_000), [connect(peer, 0), connect(other, 30_000)]
            _nixl.abort_sockets(peer.getsockname()[1].to_bytes(2, "big"))
            self.assertRaises(BrokenPipeError, stuck.send, b"x")
            self.assertEqual([(client.send(b"x"), os.get_blocking(client.fileno())) for client in spared], 2 * [(1, True)])

    @unittest.skipUnless(sys.platform == "linux", "engines run on Linux")
    def test_only_the_connections_that_the_agent_accepts_get_a_keepalive(self) -> None:
        def has_keepalive(server: socket.socket) -> bool:
            with socket.create_connection(server.getsockname()), server.accept()[0] as accepted:
                return bool(accepted.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE))

        with socket.create_server(("127.0.0.1", 0)) as own, socket.create_server(("127.0.0.1", 0)) as other:
            _nixl.enable_keepalive(own.getsockname()[1].to_bytes(2, "big"))
            self.assertEqual((has_keepalive(own), has_keepalive(other)), (True, False))


if __name__ == "__main__":
    unittest.main()
