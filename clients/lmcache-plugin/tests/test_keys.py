"""Tests which engines compute the same keys, and that every store accepts them."""

import unittest
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from kvctrl_lmcache._lmcache import Metadata
from kvctrl_lmcache._sharing import _keys, _labels
from kvctrl_lmcache._sharing._weights import Identity

SNAPSHOT = "/home/vllm/.cache/huggingface/hub/models--Qwen--Qwen2.5-7B-Instruct/snapshots/" + "a09a3545" * 5


def name(path: str = "org/model", layers: int = 2, settings: str = "settings", engine_id: str | None = "id") -> str:
    with mock.patch.object(_keys, "_settings", settings):
        return _keys.model_name(cast(Metadata, SimpleNamespace(model_name=path, kv_shape=(layers, 2, 256, 1, 64), engine_id=engine_id)))


class KeysTest(unittest.TestCase):
    def test_equal_engines_share_keys(self) -> None:
        """If this changes, moves and reads fail during an upgrade."""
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


@dataclass
class Key:
    chunk_hash = 1
    model_name: str
    request_configs: dict[str, str] | None = None


class Store:
    """Like LMCache's backends, it implements a batch with its own methods."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def contains(self, key: Key, pin: bool = False) -> None:
        self.names.append(key.model_name)

    def batched_contains(self, keys: list[Key]) -> None:
        for key in keys:
            self.contains(key=key)


class SharedKeysTest(unittest.TestCase):
    def setUp(self) -> None:
        self.metadata: Any = SimpleNamespace(model_name="org/model", kv_shape=(2, 2, 256, 1, 64), engine_id="id")
        self.stores = {"LocalDiskBackend": Store(), "RemoteBackend": Store(), "GdsBackend": Store()}
        _keys.create_backends(lambda *_: self.stores, None, self.metadata)

    def name_in(self, store: str, origin: str = "files", adapter: str | None = None) -> str:
        _keys.set_identity(Identity("settings", origin=origin))
        key = Key(name(), adapter and {_labels.FILES: adapter} or None)
        self.stores[store].batched_contains([key])
        self.stores[store].contains(key, True)
        self.assertEqual(key.model_name, name())
        self.assertEqual(self.stores[store].names[-2], self.stores[store].names[-1])
        return self.stores[store].names[-1]

    def test_own_stores_get_own_keys(self) -> None:
        self.assertEqual(self.name_in("LocalDiskBackend", "new files", "adapter"), name())

    def test_equal_engines_share_keys(self) -> None:
        """If this changes, remote stores start cold."""
        self.assertEqual({self.name_in("RemoteBackend"), self.name_in("GdsBackend")}, {"org/model.260051121dfb2a42"})

    def test_weights_and_adapters_do_not(self) -> None:
        names = [name(), *(self.name_in("RemoteBackend", origin, adapter) for origin in ("a", "b") for adapter in (None, "a", "b"))]
        self.assertEqual(len(set(names)), len(names))
        self.assertEqual(set(map(len, names)), {len(name())})

    def test_scheduler_that_asks_the_store_itself_uses_them_too(self) -> None:
        want = self.name_in("RemoteBackend")
        key: Any = _keys.ask_store(_keys.make_key_by_hash, lambda _: Key(""), SimpleNamespace(metadata=self.metadata))
        self.assertEqual(key.model_name, want)
