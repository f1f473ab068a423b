"""Tests that a chunk's file is deleted off the caller's thread, and never after the chunk has been written again."""

import os
import queue
import tempfile
import threading
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

from fakes import Page, key
from kvctrl_lmcache._cache import _directories, _disk, _trash
from kvctrl_lmcache._cache._eviction_holds import hold_file
from test_clearing import Disk


class TrashTest(unittest.TestCase):
    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.disk = Disk(directory.name, "abc")

    def test_a_stalled_deletion_does_not_delay_the_caller(self) -> None:
        gate, remove = threading.Event(), os.remove
        deleted: queue.Queue[str] = queue.Queue()

        def stall(path: str) -> None:
            if path:
                gate.wait()
            remove(path)
            deleted.put(path)

        hold_file(self.disk.backend, key("b"))
        with mock.patch("os.remove", stall):
            _disk.discard(self.disk.backend, map(key, "abc"))
            self.assertEqual((list(self.disk.dict), len(os.listdir(self.disk.path))), (["b"], 3))
            gate.set()
            for _ in range(2):
                deleted.get(timeout=300)
        self.assertEqual(os.listdir(self.disk.path), ["b"])

    def test_a_chunk_that_is_written_again_keeps_its_file(self) -> None:
        waiting: queue.SimpleQueue[str] = queue.SimpleQueue()
        page: Any = Page()
        claims = {self.disk.backend: _directories.Claim(self.disk.path)}
        with mock.patch.multiple(_trash, _queue=waiting, _start=mock.Mock()), mock.patch.dict(_directories._claims, claims):
            _disk.discard(self.disk.backend, map(key, "abc"))
            _disk.async_save_bytes_to_disk(lambda disk, chunk, _: disk.write(chunk), self.disk.backend, key("c"), page)
            self.assertFalse(Path(self.disk.path, "a").exists(), "a write must also free the room that it takes")
            while not waiting.empty():
                _trash._delete(waiting.get())
        self.assertEqual(os.listdir(self.disk.path), ["c"])
