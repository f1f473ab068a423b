"""Tests which files identify an engine's weights, and how often a node reads them."""

import hashlib
import multiprocessing
import os
import shutil
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._sharing import _checkpoint, _digests


class FilesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.home)
        self.log = self.home / "reads"
        self.log.touch()
        sha256 = _digests._sha256

        def counted(file: _digests.File) -> str:
            with self.log.open("a") as log:
                log.write(".")
            return sha256(file)

        for patch in (mock.patch.object(_digests, "_sha256", counted), mock.patch.object(_digests, "BUFFER_BYTES", 3),
                      mock.patch.object(tempfile, "tempdir", str(self.home))):
            patch.start()
            self.addCleanup(patch.stop)

    def write(self, directory: str, *shards: bytes) -> list[str]:
        (self.home / directory).mkdir(parents=True, exist_ok=True)
        for number, data in enumerate(shards):
            (self.home / "new").write_bytes(data)
            (self.home / "new").replace(self.home / directory / f"{number}.safetensors")
        return [str(self.home / directory / f"{number}.safetensors") for number in range(len(shards))]

    def reads(self) -> int:
        return self.log.stat().st_size

    def start(self, paths: list[str], load_format: str = "auto", connector: str = "LMCacheMPConnector", meanwhile: Any = lambda: None,
              is_needed: bool = True) -> list[str]:
        """Returns what identifies an engine whose loader has read these files."""
        loading = SimpleNamespace(load_format=load_format)
        config: Any = SimpleNamespace(load_config=loading, kv_transfer_config=SimpleNamespace(kv_connector=connector, kv_connector_extra_config={}))
        listing = paths if load_format == "runai_streamer" else ("directory", paths, True, "index")

        def load(loader: object, _config: object = None) -> object:
            return _checkpoint.prepare_weights(lambda _: listing, loader)

        self.assertIs(_checkpoint.load_model(load, loader := SimpleNamespace(load_config=loading), config), listing)
        meanwhile()
        digests = _checkpoint.identify(config, is_needed)
        load(loader)
        self.assertEqual(_checkpoint._sources, [], "a reload is not recorded")
        return digests

    def test_equal_files_are_equal_anywhere_and_with_any_loader(self) -> None:
        first = self.start(self.write("a", b"first", b"second"))
        self.assertEqual(len(first), 1)
        self.assertEqual(self.start(self.write("b", b"first", b"second")[::-1], "runai_streamer"), first)

    def test_every_byte_counts(self) -> None:
        checkpoints = (b"first", b"second"), (b"first", b"seconD"), (b"First", b"second"), (b"first",)
        self.assertEqual(len({self.start(self.write("a", *shards))[0] for shards in checkpoints}), len(checkpoints))

    def test_other_sources_are_unknown(self) -> None:
        self.assertEqual(self.start(self.write("a", b"first"), "npcache"), [])
        self.assertEqual(self.start(["s3://bucket/0.safetensors"], "runai_streamer"), [])

    def test_so_are_files_that_change_during_the_start(self) -> None:
        for connector in "LMCacheMPConnector", "LMCacheConnectorV1":
            with self.assertLogs("kvctrl_lmcache", "WARNING"):
                self.assertEqual(self.start(self.write("a", b"old"), connector=connector, meanwhile=lambda: self.write("a", b"new")), [])

    def test_engine_without_a_shared_store_reads_nothing(self) -> None:
        self.start(self.write("a", b"first"), connector="LMCacheConnectorV1", is_needed=False)
        self.assertEqual(self.reads(), 0)

    def test_cache_of_the_hub_is_read_only_after_a_write_through_its_link(self) -> None:
        blob = self.home / "models--org--model/blobs" / hashlib.sha256(b"weights").hexdigest()
        link = self.home / "models--org--model/snapshots/main/model.safetensors"
        for path in blob, link:
            path.parent.mkdir(parents=True)
        blob.write_bytes(b"weights")
        link.symlink_to(f"../../blobs/{blob.name}")
        downloaded = self.start([str(link)])
        self.assertEqual(self.reads(), 0)
        self.assertEqual(self.start(self.write("copy", b"weights")), downloaded)
        link.write_bytes(b"trained")
        os.utime(link, ns=(0, link.lstat().st_mtime_ns + 1))
        self.assertNotEqual(self.start([str(link)]), downloaded)

    def test_running_ranks_share_one_reading(self) -> None:
        files = _digests.examine(self.write("a", b"first", b"second"))
        context = multiprocessing.get_context("fork")
        results, all_have_started = context.SimpleQueue(), context.Barrier(4)

        def run_rank() -> None:
            results.put(_digests.once_per_node(files))
            all_have_started.wait(300)

        ranks = [context.Process(target=run_rank) for _ in range(4)]
        for rank in ranks:
            rank.start()
        for rank in ranks:
            rank.join()
        self.assertEqual(self.reads(), len(files))
        self.assertEqual({results.get() for _ in ranks}, {_digests.once_per_node(files)})
        self.assertEqual(self.reads(), 2 * len(files), "the result of ranks that have exited is not trusted")

    def test_mp_connector_is_recognized_under_any_name(self) -> None:
        classes = {"Custom": type("Custom", (type("LMCacheMPConnector", (), {}),), {})}
        factory = SimpleNamespace(get_connector_class=lambda transfer: classes.get(transfer.kv_connector, object))
        for connector, extra, want in (("Custom", {}, True), ("MultiConnector", {"connectors": [{"kv_connector": "LMCacheMPConnector"}]}, True),
                                       ("LMCacheConnectorV1", {}, False), (None, {}, False)):
            config: Any = SimpleNamespace(kv_transfer_config=SimpleNamespace(kv_connector=connector, kv_connector_extra_config=extra))
            with mock.patch.dict("sys.modules", {"vllm.distributed.kv_transfer.kv_connector.factory": SimpleNamespace(KVConnectorFactory=factory)}):
                self.assertEqual(_checkpoint.uses_mp_server(config), want, connector)

    def test_temporary_directory_is_optional(self) -> None:
        files = _digests.examine(self.write("a", b"first"))
        with mock.patch.object(tempfile, "tempdir", str(self.home / "missing")):
            self.assertEqual(_digests.once_per_node(files), _digests.of_files(files))


if __name__ == "__main__":
    unittest.main()
