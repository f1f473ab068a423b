"""Tests who waits for the copies in the background. interop/inside/test_streams.py tests the copies themselves."""

import asyncio
import threading
import unittest
from types import SimpleNamespace
from unittest import mock

from kvctrl_lmcache import _new_blocks
from kvctrl_lmcache._gpu import _in_flight


class Event(threading.Event):
    query, synchronize = threading.Event.is_set, threading.Event.wait


class InFlightTest(unittest.TestCase):
    def setUp(self):
        self.finished = []
        self.addCleanup(_in_flight.drain)

    def begin(self, name, blocks=(1,), has_started=True, finish=None):
        copy = _in_flight.Copy(lambda: None, Event(), Event(), frozenset(blocks), None)
        if has_started:
            copy.started.set()
        self.addCleanup(copy.ended.set)
        _in_flight.finish_later(copy, finish or (lambda: self.finished.append(name)))
        return copy

    def test_a_command_sees_the_stores_of_ended_steps(self):
        ended = self.begin("ended")
        self.begin("load", blocks=())
        self.begin("running", has_started=False)

        async def command():
            asyncio.get_running_loop().call_soon(ended.ended.set)
            await _in_flight.wait_for_ended_steps(60)
            return list(self.finished)

        self.assertEqual(asyncio.run(command()), ["ended"])

    def test_a_command_fails_at_its_deadline_and_the_store_goes_on(self):
        first, second = self.begin("first"), self.begin("second")
        with self.assertRaisesRegex(RuntimeError, "still being stored"):
            asyncio.run(_in_flight.wait_for_ended_steps(0))
        second.ended.set()
        first.ended.set()
        _in_flight.drain()
        self.assertEqual(self.finished, ["first", "second"])

    def test_a_call_to_the_ranks_follows_all_copies(self):
        copy = self.begin("running", has_started=False)
        threading.Thread(target=copy.ended.set).start()
        self.assertEqual(_in_flight.after_copies("worker", lambda *args: (args, list(self.finished)), 1), (("worker", 1), ["running"]))

    def test_a_failed_put_stops_no_other(self):
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            self.begin("failing", finish=lambda: 1 / 0).ended.set()
            self.begin("next").ended.set()
            _in_flight.drain()
        self.assertEqual(self.finished, ["next"])


class NewBlocksTest(unittest.TestCase):
    def test_each_connector_announces_each_allocation_once(self):
        pool, connectors = SimpleNamespace(), [SimpleNamespace(), SimpleNamespace()]
        for connector in connectors:
            _new_blocks.bind_gpu_block_pool(mock.Mock(), connector, pool)
        for allocations in [[3, 4], [9]], []:
            for ids in allocations:
                _new_blocks.get_new_blocks(lambda _, ids=ids: [SimpleNamespace(block_id=number) for number in ids], pool)
            for connector in connectors:
                metadata, waits = SimpleNamespace(), []
                _new_blocks.announce(connector, metadata)
                _new_blocks.handle_preemptions(waits.extend, mock.Mock(), connector, metadata)
                self.assertCountEqual(waits, [number for ids in allocations for number in ids])
                self.assertTrue(_new_blocks.are_announced(metadata))

    def test_a_scheduler_that_hides_its_pool_announces_nothing(self):
        metadata = SimpleNamespace()
        _new_blocks.announce(SimpleNamespace(), metadata)
        self.assertFalse(_new_blocks.are_announced(metadata))
