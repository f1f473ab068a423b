"""Tests which engines have enough ports to start."""

import unittest
from types import SimpleNamespace
from typing import cast

from kvctrl_lmcache._lmcache import Config, Metadata
from kvctrl_lmcache._worker import _data_parallel, _ports


def config(worker_ports: int, p2p_ports: int = 0, enable_controller: bool = True) -> Config:
    return cast(Config, SimpleNamespace(
        enable_controller=enable_controller, enable_p2p=bool(p2p_ports), local_disk=None, lmcache_worker_ports=[8500] * worker_ports,
        p2p_init_ports=[8200] * p2p_ports, p2p_lookup_ports=[8300] * p2p_ports,
        get_lmcache_worker_ids=lambda use_mla, ranks: [0] if use_mla else list(range(ranks))))


def check(settings: Config, ranks: int, use_mla: bool = False) -> None:
    _ports.check_ports(settings, cast(Metadata, SimpleNamespace(world_size=ranks, use_mla=use_mla)))


class PortsTest(unittest.TestCase):
    def test_enough_ports(self) -> None:
        check(config(2, 2), ranks=2)
        check(config(8), ranks=2)
        check(config(1, 1), ranks=8, use_mla=True)
        check(config(0, enable_controller=False), ranks=2)

    def test_too_few_ports(self) -> None:
        for settings, advice in (config(1), "list 2 in lmcache_worker_ports."), (config(2, 1), "list 2 in p2p_init_ports, 2 in p2p_lookup_ports."):
            with self.subTest(advice), self.assertLogs("kvctrl_lmcache", "ERROR"):
                self.assertRaisesRegex(ValueError, advice, check, settings, ranks=2)

    def test_data_parallel_rank_without_ports_still_starts(self) -> None:
        settings = config(2, 2)
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            _data_parallel.separate(settings, rank=1, local_rank=1, gpus=2)
        check(settings, ranks=2)


if __name__ == "__main__":
    unittest.main()
