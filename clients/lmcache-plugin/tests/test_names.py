"""Tests how a running engine changes its name on an MP server."""

import threading
import unittest
from dataclasses import dataclass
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


def strategy(rank: int, servers: int) -> SimpleNamespace:
    return SimpleNamespace(vllm_worker_id=rank, vllm_world_size=4, n_servers=servers)


def names_of_ranks(engine: str, servers: int) -> list[str]:
    names = []
    for rank in range(4):
        _names.name_rank(lambda _, **options: names.append(options["model_name"]), None, model_name=engine, parallel_strategy=strategy(rank, servers))
    return names


@dataclass(frozen=True)
class Key:
    model_name: str


class Rank:
    """A worker's adapter, with a server that ignores the registration of a rank that it knows."""

    def __init__(self, model_name: str, rank: int = 0, servers: int = 1) -> None:
        self.model_name, self._mq_timeout, self.parallel_strategy = model_name, 1, strategy(rank, servers)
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

    def test_engine_on_one_server_keeps_the_name_of_release_0_16(self) -> None:
        self.assertEqual(names_of_ranks(name("a"), 1), ["org/model~kv8d5e0472cd1946a9"] * 4)

    def test_each_of_several_servers_has_its_own_name(self) -> None:
        first, same, second, _ = names_of_ranks(name("a"), 2)
        self.assertEqual((first[:14], second[:14], first[14:], same), ("org/model~kv00", "org/model~kv01", second[14:], first))
        self.assertRegex(first, r"~kv[0-9a-f]{16}$")
        others = name("a"), names_of_ranks(name("a"), 4)[0], names_of_ranks(name("b"), 2)[0]
        self.assertNotIn(first[14:], [other[14:] for other in others])

    def test_scheduler_and_ranks_agree_also_after_new_weights(self) -> None:
        def echo(key: Key, _tp_size: int) -> str:
            return key.model_name

        clients = {url: SimpleNamespace(lookup=echo, free_lookup_locks=echo) for url in "ab"}
        _names.name_lookups(lambda _: None, SimpleNamespace(_server_urls=["a", "b"], req_clients=clients))
        ranks = [Rank(names_of_ranks(name("old"), 2)[rank], rank, 2) for rank in (1, 2)]
        for key in map(Key, map(name, ["old", "new"])):
            _names.rename_rank()
            for client, rank in zip(clients.values(), ranks):
                self.assertEqual({client.lookup(key, 2), client.free_lookup_locks(key, 2)}, {rank.known_name})
        self.assertEqual([rank.departures for rank in ranks], [1, 1])

    def test_server_that_is_listed_twice_is_refused(self) -> None:
        adapter = SimpleNamespace(_server_urls=["a", "a"], req_clients={"a": None})
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            self.assertRaisesRegex(ValueError, "names a server twice", _names.name_lookups, lambda _: None, adapter)

    def test_snapshot_is_named_by_its_repository_only_if_its_path_cannot_fit_a_disk(self) -> None:
        snapshot = ".cache/huggingface/hub/models--meta-llama--Llama-3.1-8B-Instruct/snapshots/" + "0e" * 20
        suffix = name("a").removeprefix("org/model")
        for path, want in [(f"/root/{snapshot}", f"/root/{snapshot}"), (f"/home/ubuntu/{snapshot}", "meta-llama/Llama-3.1-8B-Instruct"),
                           (f"/home/ubuntu/{snapshot}/", "meta-llama/Llama-3.1-8B-Instruct"), ("/long" * 40, "/long" * 40),
                           (f"/home/ubuntu/{snapshot}/fp8", "meta-llama/Llama-3.1-8B-Instruct/fp8")]:
            self.assertEqual(_names.get_model_name(str, path), want + suffix)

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
