"""Tests which engines compute the same keys, and that every store accepts them."""

import unittest
from types import SimpleNamespace
from typing import cast
from unittest import mock

from kvctrl_lmcache._lmcache import Metadata
from kvctrl_lmcache._sharing import _keys

SNAPSHOT = "/home/vllm/.cache/huggingface/hub/models--Qwen--Qwen2.5-7B-Instruct/snapshots/" + "a09a3545" * 5


def name(path: str = "org/model", layers: int = 2, settings: str = "settings", engine_id: str | None = "id") -> str:
    with mock.patch.object(_keys, "_settings", settings):
        return _keys.model_name(cast(Metadata, SimpleNamespace(model_name=path, kv_shape=(layers, 2, 256, 1, 64), engine_id=engine_id)))


class KeysTest(unittest.TestCase):
    def test_equal_engines_share_keys(self) -> None:
        """If this changes, remote stores start cold."""
        self.assertEqual({name(), name(engine_id="another")}, {"org/model.b073e0485b312ebe"})

    def test_unlike_engines_do_not(self) -> None:
        names = [name(), name(layers=1), name(settings="yarn"), name(SNAPSHOT), name("/other" + SNAPSHOT), name("a@b"), name("a_b")]
        self.assertEqual(len(set(names)), len(names))

    def test_key_fits_the_cache_server_and_can_be_parsed(self) -> None:
        for path in SNAPSHOT, "/模型" * 100, "/models/llama@v2":
            key = f"{name(path)}@16@15@{'f' * 64}@fp8_e4m3"
            self.assertLessEqual(len(key.encode()), 150, path)
            self.assertEqual(key.count("@"), 4, path)

    def test_other_programs_keep_their_keys(self) -> None:
        self.assertEqual(name(SNAPSHOT, engine_id=None), SNAPSHOT)
