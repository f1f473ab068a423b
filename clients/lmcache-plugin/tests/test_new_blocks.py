"""Tests how the scheduler tells the ranks which blocks it has allocated."""

import unittest
from types import SimpleNamespace
from unittest import mock

from kvctrl_lmcache import _new_blocks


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
