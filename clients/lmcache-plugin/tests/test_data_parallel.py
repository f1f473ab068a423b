"""Tests the settings of data-parallel ranks, for each way of starting them."""

import unittest
from types import SimpleNamespace
from typing import Any, cast

from kvctrl_lmcache._lmcache import Config
from kvctrl_lmcache._worker import _data_parallel


def separated(ports: int, rank: int, local_rank: int, gpus: int = 1) -> Any:
    """Returns the configuration of one rank, derived from a file that lists this many ports for each setting."""
    config = SimpleNamespace(
        lmcache_instance_id="vllm",
        enable_controller=True,
        enable_p2p=True,
        lmcache_worker_ports=list(range(8500, 8500 + ports)),
        p2p_init_ports=list(range(8200, 8200 + ports)),
        p2p_lookup_ports=list(range(8300, 8300 + ports)),
    )
    _data_parallel.separate(cast(Config, config), rank, local_rank, gpus)
    return config


class SeparateTest(unittest.TestCase):
    def test_ranks_of_a_node_share_nothing(self) -> None:
        # The node has four ranks with two GPUs each. A rank with a vLLM server of its own has the local rank 0.
        for name, ranks, local_ranks in (
            ("one server", [0, 1, 2, 3], [0, 1, 2, 3]),
            ("a server each", [0, 1, 2, 3], [0, 0, 0, 0]),
            ("a later node", [5, 6, 7, 8], [0, 1, 2, 3]),
        ):
            with self.subTest(name):
                configs = [separated(8, rank, local_rank, gpus=2) for rank, local_rank in zip(ranks, local_ranks)]
                instance_ids = [config.lmcache_instance_id for config in configs]
                self.assertEqual(instance_ids, [f"vllm-dp{rank}" for rank in ranks])
                for setting in _data_parallel.WORKER_PORTS + _data_parallel.P2P_PORTS:
                    used_ports = set()
                    for config in configs:
                        used_ports.update(getattr(config, setting)[:2])  # one for each GPU
                    self.assertEqual(len(used_ports), 8)

    def test_rank_with_its_own_file_keeps_its_name(self) -> None:
        config = separated(ports=2, rank=3, local_rank=0, gpus=2)
        self.assertEqual(config.lmcache_instance_id, "vllm")
        self.assertEqual(config.lmcache_worker_ports, [8500, 8501])

    def test_rank_without_ports_caches_alone(self) -> None:
        with self.assertLogs("kvctrl_lmcache", "ERROR") as logs:
            config = separated(ports=1, rank=1, local_rank=1)
        self.assertIn("List one for each GPU", logs.output[0])
        self.assertIs(config.enable_controller, False)
        self.assertIs(config.enable_p2p, False)


if __name__ == "__main__":
    unittest.main()
