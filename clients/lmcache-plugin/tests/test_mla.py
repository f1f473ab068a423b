"""Tests which ranks of an engine get lookups and commands."""

import unittest
from types import SimpleNamespace
from typing import Any

from kvctrl_lmcache._worker import _mla

EACH_RANK = {"save_only_first_rank": False}


def configured(extra: object, use_mla: bool = True, stages: int = 1, ranks: list[int] | None = None) -> Any:
    """Returns LMCache's configuration for an engine with four ranks, after the plugin has adjusted it."""
    config: Any = SimpleNamespace(extra_config=extra, lookup_server_worker_ids=ranks, lmcache_worker_ids=ranks)
    vllm: Any = SimpleNamespace(model_config=SimpleNamespace(use_mla=use_mla),
                                parallel_config=SimpleNamespace(world_size=4, pipeline_parallel_size=stages))
    _mla.include_all_ranks(config, vllm)
    return config


class RanksTest(unittest.TestCase):
    def test_every_rank_that_stores_takes_part(self) -> None:
        for ranks in None, [0]:
            config = configured(EACH_RANK, ranks=ranks)
            self.assertEqual(config.lookup_server_worker_ids, [0, 1, 2, 3])
            self.assertEqual(config.lmcache_worker_ids, [0, 1, 2, 3])
            self.assertEqual(config.extra_config, EACH_RANK)

    def test_pipeline_stages_keep_their_own_remote_chunks(self) -> None:
        config = configured(EACH_RANK, stages=2)
        self.assertEqual(config.extra_config, EACH_RANK | {"remote_enable_mla_worker_id_as0": False})

    def test_stages_get_commands_if_lmcache_makes_each_store(self) -> None:
        for use_mla, stages, want in (True, 2, [0, 1, 2, 3]), (True, 1, None), (False, 2, None):
            config = SimpleNamespace(lmcache_worker_ids=None)
            _mla.align_with_stages(lambda *_: None, config, SimpleNamespace(world_size=4, pipeline_parallel_size=stages), use_mla)
            self.assertEqual(config.lmcache_worker_ids, want)

    def test_other_engines_keep_their_settings(self) -> None:
        for extra, use_mla in (None, True), ({"save_only_first_rank": True}, True), (EACH_RANK, False):
            config = configured(extra, use_mla, stages=2, ranks=[1])
            self.assertEqual(config.lookup_server_worker_ids, [1])
            self.assertEqual(config.lmcache_worker_ids, [1])
            self.assertEqual(config.extra_config, extra)
