"""Tests the settings of data-parallel ranks, for each way of starting them."""

import unittest
from types import SimpleNamespace
from typing import Any, cast

from kvctrl_lmcache._lmcache import Config
from kvctrl_lmcache._worker import _data_parallel


def separated(ports: int, rank: int, local_rank: int, gpus: int = 1) -> Any:
    config = SimpleNamespace(
        lmcache_instance_id="vllm", enable_controller=True, enable_p2p=True, local_disk="/a, /b",
        lmcache_worker_ports=list(range(8500, 8500 + ports)), p2p_init_ports=list(range(8200, 8200 + ports)),
        p2p_lookup_ports=list(range(8300, 8300 + ports)))
    _data_parallel.separate(cast(Config, config), rank, local_rank, gpus)
    return config


class SeparateTest(unittest.TestCase):
    def test_ranks_of_a_node_share_nothing(self) -> None:
        for name, first_rank, is_one_server in ("one server", 0, True), ("a server each", 0, False), ("a later node", 5, True):
            with self.subTest(name):
                configs = [separated(8, first_rank + i, i if is_one_server else 0, gpus=2) for i in range(4)]
                self.assertEqual([config.lmcache_instance_id for config in configs], [f"vllm-dp{first_rank + i}" for i in range(4)])
                self.assertEqual(len({config.local_disk for config in configs}), 4)
                for setting in _data_parallel.WORKER_PORTS + _data_parallel.P2P_PORTS:
                    self.assertEqual(len({port for config in configs for port in getattr(config, setting)[:2]}), 8)

    def test_rank_with_its_own_file_keeps_its_name(self) -> None:
        config = separated(2, rank=3, local_rank=0, gpus=2)
        self.assertEqual((config.lmcache_instance_id, config.lmcache_worker_ports, config.local_disk), ("vllm", [8500, 8501], "/a/dp3,/b/dp3"))

    def test_rank_without_ports_caches_alone(self) -> None:
        with self.assertLogs("kvctrl_lmcache", "ERROR") as logs:
            config = separated(1, rank=1, local_rank=1)
        self.assertIn("List one for each GPU", logs.output[0])
        self.assertEqual((config.enable_controller, config.enable_p2p), (False, False))


if __name__ == "__main__":
    unittest.main()
