"""Tests that a request uses LMCache only while the files of its adapter are known, and that other files never meet its chunks."""

import shutil
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from fake_engine import Adapter, Core
from kvctrl_lmcache._sharing import _adapters
from kvctrl_lmcache._sharing._weights import Incompatible


class AdaptersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.home)
        self.path = self.train("first")
        self.adapter = Adapter(self.path)
        self.core = Core()
        self.core.add_lora(self.adapter)
        self.first = self.core.serve(self.adapter)

    def train(self, weights: str, name: str = "sql") -> str:
        (self.home / name).mkdir(exist_ok=True)
        (self.home / "new").write_text(weights)
        (self.home / "new").replace(self.home / name / "adapter_model.safetensors")
        return str(self.home / name)

    def outcome(self, adapter: Adapter | None = None) -> str:
        """Says which chunks and blocks the next request can hit."""
        request = self.core.serve(adapter or self.adapter)
        if request.is_stale():
            return "none"
        has_first_keys = cast(Any, request).kvctrl_adapter == cast(Any, self.first).kvctrl_adapter
        if not has_first_keys:
            self.assertNotEqual(request.block_hashes, self.first.block_hashes)
        self.assertEqual(self.core.last.has_chunks, has_first_keys)
        return "first" if has_first_keys else "new"

    def evict(self) -> None:
        for rank in self.core.first, self.core.last:
            rank.adapter_ids.clear()

    def test_equal_files_keep_their_chunks(self) -> None:
        for action in (lambda: self.core.add_lora(self.adapter), lambda: self.core.add_lora(Adapter(self.path, in_place=True)), self.evict,
                       self.core.pause, lambda: None):
            self.train("first")
            action()
            self.assertEqual(self.outcome(), "first")

    def test_deleted_files_do_too(self) -> None:
        shutil.rmtree(self.path)
        self.assertEqual(self.outcome(), "first")

    def test_load_in_place(self) -> None:
        running = self.core.admit(self.adapter)
        self.train("second")
        self.core.add_lora(Adapter(self.path, in_place=True))
        self.assertTrue(running.is_stale())
        self.assertEqual(self.outcome(), "new")

    def test_ranks_keep_to_the_commit_that_was_added(self) -> None:
        def read(adapter: Adapter) -> object:
            return _adapters.load_adapter(lambda _, request: request.lora_path, None, adapter)

        first, second = self.train("first", "commit-1"), self.train("second", "commit-2")
        hub = SimpleNamespace(get_adapter_absolute_path=mock.Mock(return_value=first))
        with mock.patch.dict("sys.modules", {"vllm.lora.utils": hub}), mock.patch.dict(_adapters._directories):
            self.core.add_lora(adapter := Adapter("org/adapter", number=2))
            hub.get_adapter_absolute_path.return_value = second
            self.evict()
            self.core.serve(adapter)
            self.assertEqual((read(adapter), adapter.lora_path), (first, "org/adapter"))
            self.core.add_lora(Adapter("org/adapter", number=2, in_place=True))
            self.assertEqual(read(adapter), second)

            shutil.rmtree(second)  # Another node keeps the Hub's cache elsewhere.
            hub.get_adapter_absolute_path.return_value = own_copy = self.train("second", "elsewhere")
            self.assertEqual(read(adapter), own_copy)
            hub.get_adapter_absolute_path.return_value = self.train("third", "commit-3")
            self.assertEqual(read(adapter), own_copy)

    def test_load_after_an_unload(self) -> None:
        self.train("second")
        self.core.add_lora(second := Adapter(self.path, number=2))
        self.assertEqual((self.outcome(second), self.outcome()), ("new", "none"))

    def test_new_files_are_in_doubt_until_the_ranks_must_read_them(self) -> None:
        self.train("second")
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.assertEqual(self.outcome(), "none")
        self.core.add_lora(self.adapter)  # The ranks already have it.
        self.assertEqual(self.outcome(), "none")
        self.evict()
        self.assertEqual(self.outcome(), "new")

    def test_files_that_change_while_a_request_waits(self) -> None:
        waiting = self.core.admit(self.adapter)
        self.train("second")
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.core.step()
        self.assertTrue(waiting.is_stale())

    def test_adapter_that_is_replaced_from_another_path(self) -> None:
        self.core.add_lora(other := Adapter(self.train("second", "other"), in_place=True))
        self.assertFalse(self.core.serve(other).is_stale())
        self.assertEqual(self.outcome(), "none")
        self.core.add_lora(Adapter(self.path, in_place=True))
        self.assertEqual(self.outcome(), "first")

    def test_call_that_may_replace_an_adapter_in_memory(self) -> None:
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.core.call("update_lora")
        self.assertEqual(self.outcome(), "none")

    def test_readiness_check_leaves_adapters_alone(self) -> None:
        self.core.call("has_incomplete_weight_update")
        self.assertEqual(self.outcome(), "first")

    def test_adapter_that_was_never_added(self) -> None:
        self.assertFalse(self.core.serve(Adapter(self.train("second", "other"), number=2)).is_stale())
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.assertTrue(self.core.serve(Adapter("/missing", number=3)).is_stale())

    def test_move_needs_equal_files_only_for_the_adapters_that_both_engines_know(self) -> None:
        source = self.core.last.cache.identity
        self.train("second")
        destination = Core()
        with destination.last.cache.accepting(source):
            pass
        destination.add_lora(self.adapter)
        self.assertFalse(destination.last.has_chunks, "the move may have brought chunks of the first files")
        self.assertRaisesRegex(Incompatible, f"other files for the adapter sql={self.path}", destination.last.cache.check, source)


if __name__ == "__main__":
    unittest.main()
