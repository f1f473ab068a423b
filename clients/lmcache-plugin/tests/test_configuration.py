"""Tests the settings that the plugin chooses for an engine, and that it keeps those of the user."""

import os
import subprocess
import sys
import unittest
import uuid
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._worker import _configuration, _hashing


def configured(engine_id: str = "1f", name: str = "", ports: int = 1, tensor: int = 1, stages: int = 1, use_mla: bool = True,
               extra: object = None, reserve: float = 0) -> Any:
    config: Any = SimpleNamespace(lmcache_instance_id=name or f"lmcacheengineconfig_{uuid.uuid4().hex}", extra_config=extra, enable_p2p=False,
                                  enable_controller=True, enable_async_loading=False, lmcache_worker_ports=list(range(ports)),
                                  reserve_local_cpu_size=reserve)
    parallel = SimpleNamespace(world_size=tensor * stages, pipeline_parallel_size=stages, data_parallel_rank_local=0)
    vllm: Any = SimpleNamespace(model_config=SimpleNamespace(use_mla=use_mla), parallel_config=parallel,
                                kv_transfer_config=SimpleNamespace(engine_id=engine_id))
    for _ in "scheduler", "worker":
        _configuration.apply_extra_config(mock.Mock(), mock.Mock(), config, vllm)
    return config


class InstanceTest(unittest.TestCase):
    def test_id_depends_only_on_the_engine_and_its_data_parallel_rank(self) -> None:
        random = str(uuid.uuid4())
        for suffix, ports, want in ("", 1, ""), ("_dp1", 1, "-dp1"), ("_dp1", 2, "-dp1"):
            self.assertEqual(configured(random + suffix, ports=ports).lmcache_instance_id, f"vllm-{random}{want}")

    def test_replicas_with_the_same_engine_id_stay_apart(self) -> None:
        for engine_id, ports in ("prefill", 1), ("0_dp1", 1), ("0_dp1", 2):
            self.assertEqual(len({configured(engine_id, ports=ports).lmcache_instance_id for _ in range(2)}), 2, engine_id)

    def test_ranks_share_an_id_whoever_has_chosen_the_engine_id(self) -> None:
        self.assertEqual(configured("prefill", tensor=2).lmcache_instance_id, "vllm-prefill")

    def test_explicit_id_stays(self) -> None:
        for engine_id, ports, want in ("1f", 1, "lmcache_a"), ("1f_dp1", 1, "lmcache_a"), ("1f_dp1", 2, "lmcache_a-dp1"):
            self.assertEqual(configured(engine_id, "lmcache_a", ports).lmcache_instance_id, want)


class MLATest(unittest.TestCase):
    def test_every_rank_stores_if_that_costs_nothing_or_is_required(self) -> None:
        for tensor, stages in (1, 1), (1, 2), (2, 2):
            config = configured(tensor=tensor, stages=stages)
            self.assertIs(config.extra_config["save_only_first_rank"], False)
            self.assertEqual(config.lmcache_worker_ids, list(range(tensor * stages)))

    def test_other_engines_keep_their_settings(self) -> None:
        self.assertIsNone(configured(tensor=2).extra_config)
        self.assertIsNone(configured(use_mla=False).extra_config)
        self.assertIsNone(configured(reserve=10).extra_config)
        for extra in {"save_only_first_rank": True}, {"first_rank_max_local_cpu_size": 100}:
            self.assertEqual(configured(extra=extra).extra_config, extra)


class HashTest(unittest.TestCase):
    def first_hash(self, algorithm: str, seed: str | None, engine_id: str | None = "1f") -> object:
        """Returns the beginning of the chain, for which the stand-in for LMCache takes the seed itself."""
        module = SimpleNamespace()

        def create(database: Any, *_: object) -> None:
            database.hash_func = hash if algorithm == "builtin" else str
            module.NONE_HASH = os.environ.get(_hashing.VARIABLE)

        config: Any = SimpleNamespace(pre_caching_hash_algorithm=algorithm)
        with mock.patch.dict(os.environ, {_hashing.VARIABLE: seed} if seed else {}, clear=True):
            _hashing.create_database(module, create, SimpleNamespace(), config, SimpleNamespace(engine_id=engine_id))
            self.assertEqual(os.environ.get(_hashing.VARIABLE), seed)
        return module.NONE_HASH

    @unittest.skipIf(sys.version_info < (3, 11), "no supported vLLM runs on this Python, which has another hash for strings")
    def test_engine_without_a_seed_hashes_as_with_zero(self) -> None:
        want = subprocess.check_output([sys.executable, "-c", "print(hash('0'))"], env=os.environ | {_hashing.VARIABLE: "0"})
        self.assertEqual(self.first_hash("builtin", None), int(want))
        self.assertEqual(self.first_hash("xxhash_cbor", None), "0")

    def test_a_database_for_statistics_leaves_the_engines_keys_alone(self) -> None:
        for before, want in (7, 7), (0, "random"):
            module = SimpleNamespace(NONE_HASH=before)
            _hashing.create_database(module, lambda *_, module=module: setattr(module, "NONE_HASH", "random"), SimpleNamespace())
            self.assertEqual(module.NONE_HASH, want)

    def test_keys_that_lookups_could_already_find_stay(self) -> None:
        self.assertEqual(self.first_hash("builtin", "123"), "123")
        self.assertIsNone(self.first_hash("sha256_cbor", None))
        self.assertIsNone(self.first_hash("builtin", None, engine_id=None))
