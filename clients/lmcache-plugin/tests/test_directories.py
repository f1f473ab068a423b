"""Tests that ranks which share local_disk never share a file, and that only the files of exited ranks are deleted."""

import errno
import fcntl
import os
import queue
import shutil
import tempfile
import threading
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

from kvctrl_lmcache._cache import _directories, _files

CHUNK = "m@2@1@ab@half.pt"


class DirectoriesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)

    def run_rank(self, has_exited: bool = False) -> Path:
        """Returns the file of its one chunk."""
        lock = _directories.lock_new(directory := _directories.new_path(str(self.root)))
        if has_exited:
            os.close(lock)
        else:
            self.addCleanup(os.close, lock)
        Path(directory, CHUNK).touch()
        return Path(directory, CHUNK)

    def test_sweep_deletes_only_the_directories_of_exited_ranks(self) -> None:
        running = [self.run_rank(), self.run_rank()]
        self.run_rank(has_exited=True)
        others = [self.root / CHUNK, self.root / "kvctrl-notes" / "lock"]  # of an engine with the plugin of 0.15, and of a user
        for path in others:
            path.parent.mkdir(exist_ok=True)
            path.touch()
        _directories.sweep(str(self.root))
        self.assertCountEqual(self.root.iterdir(), [*(path.parent for path in running), others[0], others[1].parent])
        self.assertTrue(all(path.exists() for path in running + others))

    def test_clear_finds_the_files_of_exited_ranks_but_not_of_running_ones(self) -> None:
        own, _, exited = self.run_rank(), self.run_rank(), self.run_rank(has_exited=True)
        other_rank = exited.with_name("m@2@0@ab@half.pt")
        for path in other_rank, self.root / CHUNK, self.root / other_rank.name:
            path.touch()
        self.assertCountEqual(map(Path, _files.paths_to_clear(str(own.parent), 1)), [own, exited, other_rank, self.root / CHUNK])

    def test_directory_is_kept_if_the_file_system_has_no_locks(self) -> None:
        with mock.patch.object(fcntl, "flock", side_effect=OSError(errno.ENOLCK, "no locks")), self.assertLogs("kvctrl_lmcache", "WARNING"):
            chunk = self.run_rank()
        _directories.sweep(str(self.root))
        self.assertTrue(chunk.exists())

    def test_running_rank_keeps_its_directory_and_sweeps_until_it_is_closed(self) -> None:
        for name, size, period in ("regularly", 0, 0.01), ("at once if the disk needs the room", 1 << 80, 3600):
            sweeps: queue.Queue[str] = queue.Queue()
            disk: Any = mock.Mock(path=str(self.root), max_cache_size=size)
            with self.subTest(name), mock.patch.multiple(_directories, sweep=sweeps.put, SWEEP_SECONDS=period):
                _directories.create_disk(lambda _: None, disk)
                self.assertEqual(sweeps.get(timeout=300), str(self.root))
                shutil.rmtree(disk.path)  # An operator makes room.
                _directories.restore(disk)
                self.assertNotIn(disk.path, list(_directories.abandoned(str(self.root))))
                _directories.close_disk(lambda _: None, disk)
                for thread in threading.enumerate():
                    if thread.name == "kvctrl-disk":
                        thread.join()
                self.assertIn(disk.path, list(_directories.abandoned(str(self.root))))


if __name__ == "__main__":
    unittest.main()
