"""Tests that a handshake runs nothing that it receives, in either direction."""

import os
import pickle
import tempfile
import unittest
from types import SimpleNamespace
from typing import Any

import fake_nixl
from fake_fleet import Fleet
from kvctrl_lmcache._peers import _descriptors, _handshake
from kvctrl_lmcache._peers._network import Message

PAGES = fake_nixl.Descriptors("DRAM", [(4096, 100, 0)])


class Creator:
    """Its pickle creates a directory."""

    def __init__(self, path: str) -> None:
        self._path = path

    def __reduce__(self) -> tuple[object, ...]:
        return os.mkdir, (self._path,)


class DescriptorsTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = os.path.join(directory.name, "created")
        self.pickles = [pickle.dumps(Creator(self.path), protocol) for protocol in range(pickle.HIGHEST_PROTOCOL + 1)]
        self.fleet = Fleet()
        self.holder: Any = self.fleet.add("holder", "abc")
        self.reader: Any = self.fleet.add("reader")

    async def test_the_pickles_of_these_tests_do_run_in_nixl(self) -> None:
        for data in self.pickles:
            self.holder.nixl_agent.deserialize_descs(data)
            os.rmdir(self.path)

    async def test_request_and_response_are_refused_and_sharing_goes_on(self) -> None:
        for field in "local_xfer_dlist_bytes", "remote_xfer_dlist_bytes":
            for data in [*self.pickles, b"", pickle.dumps(PAGES)[:-5], pickle.dumps(b"other bytes")]:
                with self.subTest(field=field, data=data), self.assertRaises(ValueError):
                    await self.shake_hands({field: data})
        self.assertFalse(os.path.exists(self.path))
        self.assertEqual(await self.reader.read("abc"), "abc")

    async def test_a_genuine_list_brings_nothing_else_along(self) -> None:
        self.assertEqual(_descriptors.decode(PAGES, pickle.dumps([Creator(self.path), PAGES])), PAGES)
        self.assertFalse(os.path.exists(self.path))

    async def test_lmcaches_own_handshake_is_protected(self) -> None:
        wrapper = SimpleNamespace(agent=self.holder.nixl_agent, xfer_descs=PAGES)
        _descriptors.create_agent(lambda _: None, wrapper)
        self.assertEqual(wrapper.agent.deserialize_descs(pickle.dumps(PAGES)), PAGES)
        for data in self.pickles:
            self.assertRaises(ValueError, wrapper.agent.deserialize_descs, data)
        self.assertFalse(os.path.exists(self.path))

    async def shake_hands(self, replaced: Message) -> None:
        async def call(request: Message, _seconds: float) -> Message:
            return {**_handshake.respond(self.holder, {**request, **replaced}, "reader"), **replaced}

        connection: Any = SimpleNamespace(call=call)
        await _handshake.initiate(self.reader, connection, "holder", "link", "link")
