"""Tests that ranks which share local_disk never share a file, and that only the files of exited ranks are deleted."""

import errno
import fcntl
import os
import queue
import shutil
import tempfile
import threading
import time
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._cache import _directories, _files, _locks
from kvctrl_lmcache._restarts import _keeper, _leftovers

CHUNK = "m@2@1@ab@half.pt"


class DirectoriesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.root)
        self.own = _directories.new_path(str(self.root))

    def run_rank(self, has_exited: bool = False) -> Path:
        """Returns the file of its one chunk."""
        lock = _directories.lock_new(directory := _directories.new_path(str(self.root)))
        if has_exited:
            _directories._close(lock)
        else:
            self.addCleanup(_directories._close, lock)
        Path(directory, CHUNK).touch()
        return Path(directory, CHUNK)

    def test_sweep_deletes_only_the_directories_of_exited_ranks(self) -> None:
        running = [self.run_rank(), self.run_rank()]
        self.run_rank(has_exited=True)
        others = [self.root / CHUNK, self.root / "kvctrl-notes" / "lock"]  # of an engine without the plugin, and of a user
        for path in others:
            path.parent.mkdir(exist_ok=True)
            path.touch()
        _leftovers.sweep(self.own)
        self.assertCountEqual(self.root.iterdir(), [*(path.parent for path in running), others[0], others[1].parent])
        self.assertTrue(all(path.exists() for path in running + others))

    def test_clear_finds_the_files_of_exited_ranks_but_not_of_running_ones(self) -> None:
        own, _, exited = self.run_rank(), self.run_rank(), self.run_rank(has_exited=True)
        other_rank = exited.with_name("m@2@0@ab@half.pt")
        for path in other_rank, self.root / CHUNK, self.root / other_rank.name:
            path.touch()
        self.assertCountEqual(map(Path, _files.paths_to_clear(str(own.parent), self.leftovers(own), 1)), [own, exited, other_rank, self.root / CHUNK])

    def test_directory_is_kept_if_the_file_system_has_no_locks(self) -> None:
        with mock.patch.object(fcntl, "flock", side_effect=OSError(errno.ENOLCK, "no locks")), self.assertLogs("kvctrl_lmcache", "WARNING"):
            chunk = self.run_rank()
        _leftovers.sweep(self.own)
        self.assertTrue(chunk.exists())

    def test_free_lock_is_proof_only_within_its_reach(self) -> None:
        old = _locks.LEASE_SECONDS + 60
        # The reach of the owner's lock, that of the sweeper's, the seconds since the last renewal, and whether the directory goes.
        for owner, sweeper, age, is_deleted in (
            ("local", "local", 0, True),  # also after a reboot
            ("mount-a", "mount-a", 0, True),
            ("mount-a", "mount-b", old - 120, False),
            ("mount-a", "local", 0, False),  # The sweeper runs on the file server.
            ("local", "mount-b", 0, False),
            ("mount-a", "mount-b", old, True),
            ("", "local", old, True),  # Its owner died before it had written its reach.
        ):
            with self.subTest(owner=owner, sweeper=sweeper, age=age):
                with mock.patch.object(_locks, "_reach", return_value=owner):
                    chunk = self.run_rank(has_exited=True)
                os.utime(chunk.with_name(_locks.NAME), (0, time.time() - age))
                with mock.patch.object(_locks, "_reach", return_value=sweeper):
                    _leftovers.sweep(self.own)
                self.assertIs(chunk.exists(), not is_deleted)

    def test_held_lock_and_the_file_systems_clock_outweigh_an_old_lease(self) -> None:
        with mock.patch.object(_locks, "_reach", return_value="another mount"):
            own, frozen, elsewhere = self.run_rank(), self.run_rank(), self.run_rank(has_exited=True)
        os.utime(frozen.with_name(_locks.NAME), (0, 0))
        with mock.patch("time.time", return_value=time.time() + 86400):
            _leftovers.sweep(str(own.parent))
        self.assertTrue(frozen.exists() and elsewhere.exists())

    def test_clear_of_a_prompt_finds_its_files_of_exited_ranks_whatever_their_settings(self) -> None:
        own, _, exited = self.run_rank(), self.run_rank(), self.run_rank(has_exited=True)
        same, other = exited.with_name("m.1f@1@0@-5e@float.pt"), exited.with_name("m@2@1@abc@half.pt")
        for path in same, other:
            path.touch()
        keys: Any = [SimpleNamespace(chunk_hash=value) for value in (0xab, -0x5e)]
        self.assertCountEqual(map(Path, _files.earlier_paths(self.leftovers(own), keys)), [exited, same])

    def test_running_rank_keeps_its_directory_and_sweeps_until_it_is_closed(self) -> None:
        for name, size, period in ("regularly", 0, 0.01), ("at once if the disk needs the room", 1 << 80, 3600):
            sweeps: queue.Queue[str] = queue.Queue()
            disk: Any = mock.Mock(path=str(self.root), max_cache_size=size)
            with self.subTest(name), mock.patch.multiple(_directories, sweep=lambda path, _, put=sweeps.put: put(path), SWEEP_SECONDS=period):
                _directories.create_disk(mock.Mock(), lambda _: None, disk)
                self.assertEqual(sweeps.get(timeout=300), disk.path)
                shutil.rmtree(disk.path)  # An operator makes room.
                _directories.restore(disk)
                self.assertNotIn(disk.path, self.abandoned(self.own))
                self.close(disk)
                self.assertIn(disk.path, self.abandoned(self.own))

    def test_rank_that_has_lost_its_directory_forgets_its_chunks(self) -> None:
        forgotten: queue.Queue[object] = queue.Queue()
        disk: Any = mock.Mock(path=str(self.root), max_cache_size=0)
        with mock.patch.object(_directories, "RENEW_SECONDS", 0.01):
            _directories.create_disk(forgotten.put, lambda _: None, disk)
            os.rename(disk.path, self.root / "gone")
            self.assertIs(forgotten.get(timeout=300), disk)
            self.close(disk)
        self.assertEqual(os.listdir(disk.path), [_locks.NAME])

    def test_rank_that_exits_in_order_ends_its_lease(self) -> None:
        disk: Any = mock.Mock(path=str(self.root), max_cache_size=0)
        with mock.patch.object(_locks, "_reach", return_value="another mount"):
            _directories.create_disk(mock.Mock(), lambda _: None, disk)
        self.assertEqual(self.abandoned(self.own), [])
        self.close(disk)
        self.assertEqual(self.abandoned(self.own), [disk.path])

    def test_rank_starts_on_a_full_disk_and_takes_its_directory_later(self) -> None:
        disk: Any = mock.Mock(path=str(self.root), max_cache_size=0)
        with mock.patch.object(os, "write", side_effect=OSError(errno.ENOSPC, "full")), self.assertLogs("kvctrl_lmcache", "WARNING"):
            _directories.create_disk(mock.Mock(), lambda _: None, disk)
        self.assertEqual(os.listdir(self.root), [])
        _directories.restore(disk)
        self.assertEqual(os.listdir(disk.path), [_locks.NAME])
        self.close(disk)

    def test_draft_of_a_directory_is_deleted_only_if_it_is_old(self) -> None:
        drafts = [chunk.parent.rename(f"{chunk.parent}.new") for chunk in (self.run_rank(has_exited=True), self.run_rank(has_exited=True))]
        os.utime(drafts[0] / _locks.NAME, (0, 0))
        _leftovers.sweep(self.own)
        self.assertEqual(list(self.root.iterdir()), drafts[1:])

    def abandoned(self, own: str) -> list[str]:
        return [path for path, has_exited in _locks.neighbors(own) if has_exited]

    def leftovers(self, chunk: Path) -> Any:
        return _keeper.leftovers_to_clear(mock.Mock(storage_manager=None), str(chunk.parent))

    def close(self, disk: Any) -> None:
        _directories.close_disk(lambda _: None, disk)
        for thread in threading.enumerate():
            if thread.name == "kvctrl-disk":
                thread.join()


if __name__ == "__main__":
    unittest.main()
