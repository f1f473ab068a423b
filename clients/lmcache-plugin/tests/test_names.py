"""Tests how a running engine changes its name on an MP server."""

import threading
import unittest
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock
from weakref import WeakKeyDictionary

from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._mp import _names
from kvctrl_lmcache._sharing._weights import Identity


def name(origin: str, layers: str = "layers") -> str:
    _names.set_identity(Identity("settings", origin=origin), layers)
    return _names.get_model_name(lambda: "org/model")


class Rank:
    """A worker's adapter, with a server that ignores the registration of a rank that it knows."""

    def __init__(self, model_name: str) -> None:
        self.model_name, self._mq_timeout = model_name, 1
        self.store_futures = self.retrieve_futures = cast(dict[str, Any], {})
        self._health_event = threading.Event()
        self._health_event.set()
        self._ensure_heartbeat_started = mock.Mock()
        self.transfer_ctx = self
        self.known_name: str | None = None
        self.departures = 0
        self._reregister_kv_caches_callback()

    @property
    def is_healthy(self) -> bool:
        return self._health_event.is_set()

    def unregister(self) -> mock.Mock:
        self.known_name = None
        self.departures += 1
        return mock.Mock()

    def _register(self) -> bool:
        self.known_name = self.known_name or self.model_name
        return True

    _reregister_kv_caches_callback = wrap(_register, _names.register)


class NamesTest(unittest.TestCase):
    def setUp(self) -> None:
        patch = mock.patch.multiple(_names, _suffix="", _registered=WeakKeyDictionary())
        patch.start()
        self.addCleanup(patch.stop)

    def test_name_covers_the_weights_and_the_layers(self) -> None:
        self.assertEqual(len({name("a"), name("a"), name("b"), name("a", "other layers")}), 3)

    def test_engine_never_registers_under_the_bare_name(self) -> None:
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            self.assertRaisesRegex(ValueError, "not recognized", _names.get_model_name, lambda: "org/model")

    def test_rank_leaves_its_server_only_for_a_new_name(self) -> None:
        rank = Rank(name("old"))
        rank._reregister_kv_caches_callback()
        _names.rename_rank()
        self.assertEqual(rank.departures, 0)
        new = name("new")
        _names.rename_rank()
        self.assertEqual((rank.known_name, rank.departures), (new, 1))

    def test_server_that_was_unreachable_learns_the_name_at_the_recovery(self) -> None:
        rank = Rank(name("old"))
        rank._health_event.clear()
        new = name("new")
        _names.rename_rank()
        rank._ensure_heartbeat_started.assert_called()
        rank._reregister_kv_caches_callback()
        self.assertEqual(rank.known_name, new)

    def test_scheduler_drops_what_it_has_begun_under_the_old_name(self) -> None:
        trackers = {state: SimpleNamespace(state=SimpleNamespace(name=state)) for state in ("PREFETCHING", "READY")}
        connector = SimpleNamespace(scheduler_adapter=mock.Mock(model_name=name("old")), request_trackers=trackers, lazy_offload=True,
                                    _gpu_block_pool=mock.Mock(num_gpu_blocks=2))
        new = name("new")
        _names.rename_scheduler(SimpleNamespace(_connectors=[object(), connector]))
        self.assertEqual((connector.scheduler_adapter.model_name, list(trackers)), (new, ["READY"]))
        connector.scheduler_adapter.cleanup_lookup_result.assert_called_once_with("PREFETCHING")
        connector._gpu_block_pool.evict_blocks.assert_called_once_with({0, 1})


if __name__ == "__main__":
    unittest.main()
