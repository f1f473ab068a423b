"""Tests that a request uses LMCache only while the files of its adapter are known, and that other files never meet its chunks."""

import itertools
import shutil
import tempfile
import unittest
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock
from weakref import WeakValueDictionary

from fake_engine import Adapter, Core, Key
from kvctrl_lmcache._sharing import _adapters, _digests, _labels
from kvctrl_lmcache._sharing._weights import Incompatible


class AdaptersTest(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.home)
        patch: Any = mock.patch.object(_labels, "_by_hash", WeakValueDictionary())
        patch.start()
        self.addCleanup(patch.stop)
        self.path = self.train("first")
        self.adapter = Adapter(self.path)
        self.core = Core()
        self.core.add_lora(self.adapter)
        self.first = self.core.serve(self.adapter)
        self.chunk = self.store(self.first, "chunk")

    def store(self, request: Any, chunk_hash: str) -> Key:
        key = Key(chunk_hash, {_labels.NAME: _adapters.name_of(request.lora_request), _labels.FILES: request.kvctrl_adapter})
        _labels.restore(key)
        self.core.last.chunks.append(key)
        return key

    def add_other(self, number: int) -> Adapter:
        self.core.add_lora(other := Adapter(self.train("first", f"other-{number}"), number))
        return other

    def train(self, weights: str, name: str = "sql") -> str:
        (self.home / name).mkdir(parents=True, exist_ok=True)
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
            self.assertNotIn(self.chunk, self.core.last.chunks)
        self.assertTrue(self.core.last.has_chunks, "the base model has lost its chunks")
        return "first" if has_first_keys else "new"

    def evict(self) -> None:
        self.core.drop_adapters()

    def test_equal_files_keep_their_chunks(self) -> None:
        for action in (lambda: self.core.add_lora(self.adapter), lambda: self.core.add_lora(Adapter(self.path, in_place=True)), self.evict,
                       self.core.pause, lambda: None):
            self.train("first")
            action()
            self.assertEqual((self.outcome(), self.core.last.chunks), ("first", [self.chunk]))

    def test_deleted_files_do_too(self) -> None:
        shutil.rmtree(self.path)
        self.assertEqual(self.outcome(), "first")

    def test_load_in_place(self) -> None:
        running = self.core.admit(self.adapter)
        self.train("second")
        self.core.add_lora(Adapter(self.path, in_place=True))
        self.assertTrue(running.is_stale())
        self.assertEqual(self.outcome(), "new")

    def test_new_files_leave_other_adapters_their_chunks(self) -> None:
        kept = self.store(self.core.serve(self.add_other(2)), "of an adapter with equal files")
        self.train("second")
        self.core.add_lora(Adapter(self.path, in_place=True))
        self.assertEqual(self.core.last.chunks, [kept])

    def test_ranks_keep_to_the_commit_that_was_added(self) -> None:
        def read() -> str:
            directory = _adapters.load_adapter(lambda _, request: request.lora_path, None, adapter)
            return Path(str(directory), "adapter_model.safetensors").read_text()

        def download(repository: str, revision: str = "") -> str:
            commit = revision or commits[-1]
            return self.train(commit, f"models--{repository.replace('/', '--')}/snapshots/{commit}")

        commits = ["a" * 40]
        hub = SimpleNamespace(get_adapter_absolute_path=download, snapshot_download=download)
        with mock.patch.dict("sys.modules", {"vllm.lora.utils": hub, "huggingface_hub": hub}), mock.patch.dict(_adapters._directories):
            self.core.add_lora(adapter := Adapter("org/adapter", number=2))
            digest = cast(Any, self.core.serve(adapter)).kvctrl_adapter
            commits.append("b" * 40)
            for is_pruned in False, True, False:
                if is_pruned:
                    shutil.rmtree(self.home / "models--org--adapter")
                self.evict()
                self.assertEqual((cast(Any, self.core.serve(adapter)).kvctrl_adapter, read()), (digest, commits[0]))
            self.core.add_lora(Adapter("org/adapter", number=2, in_place=True))
            self.assertEqual((read(), adapter.lora_path), (commits[1], "org/adapter"))

    def test_load_after_an_unload(self) -> None:
        self.train("second")
        self.core.add_lora(second := Adapter(self.path, number=2))
        self.assertEqual((self.outcome(second), self.outcome()), ("new", "none"))

    def test_new_files_count_only_once_the_ranks_must_read_them(self) -> None:
        self.train("second")
        self.core.add_lora(self.adapter)  # The ranks already have it.
        self.assertEqual(self.outcome(), "first")
        for number in 2, 3:
            self.core.serve(Adapter(self.train("other", f"other-{number}"), number))
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.assertEqual(self.outcome(), "new")

    def test_files_that_change_before_a_lookup(self) -> None:
        waiting = self.core.admit(self.adapter)
        self.evict()
        self.train("second")
        self.core.has_room = False
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.core.step()
        self.assertTrue(waiting.is_stale())

    def test_files_that_change_between_a_lookup_and_the_step(self) -> None:
        self.evict()
        waiting, base = self.core.admit(self.adapter), self.core.admit()
        self.core.has_room = False
        self.core.step()
        self.train("second")
        self.core.has_room = True
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.core.step()
        self.assertEqual((waiting.is_stale(), self.core.stores), (True, [base]))

    def test_step_evicts_none_of_its_own_adapters(self) -> None:
        running = self.core.admit(self.adapter)
        self.core.step()
        self.add_other(2)
        self.train("second")
        self.core.last.on_read = reads = mock.Mock()
        self.core.admit(third := Adapter(self.train("third", "other-3"), 3))
        self.core.requests[id(running)] = self.core.requests.pop(id(running))
        self.core.step()
        reads.assert_called_once_with(third)
        self.assertIn(running, self.core.stores)

    def test_no_step_stores_the_work_of_files_that_change_during_their_read(self) -> None:
        def retrain(versions: list[str], _: Adapter) -> None:
            for weights in versions:
                self.train(weights)

        reads = {"after an eviction": lambda: self.core.serve(self.adapter),
                 "in place": lambda: self.core.serve(Adapter(self.path, in_place=True)),
                 "in a load": lambda: self.core.add_lora(self.adapter) and self.core.serve(self.adapter)}
        for (name, read), versions in itertools.product(reads.items(), (["second"], ["second", "first"])):
            with self.subTest(name, versions=versions), mock.patch.object(_adapters, "_logger"):
                self.train("first")
                self.evict()
                self.assertFalse(self.core.serve(self.adapter).is_stale())
                self.evict()
                with mock.patch.object(self.core.last, "on_read", partial(retrain, versions)):
                    read()
                self.assertEqual((self.core.stores, self.outcome()), ([], "none"))

    def test_ranks_that_evict_different_adapters_read_them_again_together(self) -> None:
        self.add_other(2)
        self.core.last.adapter_ids.reverse()  # vLLM uses a step's adapters in the order of a set.
        self.core.serve(Adapter(self.train("third", "other-3"), 3))
        self.train("second")
        self.core.first.on_read = self.core.last.on_read = reads = mock.Mock()
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.assertEqual((self.outcome(), reads.call_count), ("new", 2))

    def test_request_that_loads_in_place_beside_one_that_does_not(self) -> None:
        self.train("second")
        self.core.last.on_read = reads = mock.Mock()
        for adapter in Adapter(self.path, in_place=True), self.adapter:
            self.core.admit(adapter)
        self.core.step()
        reads.assert_called_once()

    def test_step_never_reads_an_adapter_itself(self) -> None:
        self.core.last.on_read = reads = mock.Mock()
        self.core.serve(adapter := Adapter(self.path, in_place=True))
        self.assertEqual((reads.call_count, adapter.load_inplace), (1, True))

    def test_files_are_examined_only_when_the_ranks_read_them(self) -> None:
        other = self.add_other(2)
        with mock.patch.object(_digests, "examine", wraps=_digests.examine) as examine:
            for adapter in self.adapter, other, self.adapter:
                self.core.serve(adapter)
            examine.assert_not_called()
            self.evict()
            self.core.admit(self.adapter)
            for self.core.has_room in [False] * 10 + [True] * 10:
                self.core.step()
            self.assertEqual(examine.call_count, 3)  # when the request arrives, and before and after the read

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

    def test_move_compares_only_the_adapters_of_its_chunks(self) -> None:
        def source(chunk_hash: str) -> Any:
            _labels.restore(key := Key(chunk_hash))  # as a command makes it from tokens
            return replace(self.core.last.cache.identity, adapters=_labels.adapters_of([key]))

        of_base, of_adapter = source("another"), source("chunk")
        self.train("second")
        destination = Core()
        with destination.last.cache.accepting(of_adapter):
            _labels.assign(moved := Key("chunk"), of_adapter.adapters)
            destination.last.chunks.append(moved)
        self.assertEqual(destination.last.cache.identity.adapters, {})
        destination.add_lora(self.adapter)
        self.assertEqual((destination.last.chunks, destination.last.has_chunks), ([], True))
        destination.last.cache.check(of_base)
        self.assertRaisesRegex(Incompatible, f"other files for the adapter sql={self.path}", destination.last.cache.check, of_adapter)

    def test_label_ends_with_the_last_key(self) -> None:
        self.core.last.chunks.clear()
        del self.chunk
        self.assertEqual(len(_labels._by_hash), 0)


if __name__ == "__main__":
    unittest.main()
