"""Tests the clears of a prompt and of a disk."""

import asyncio
import contextlib
import errno
import itertools
import os
import tempfile
import threading
import unittest
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple, cast
from unittest import mock

from fakes import PAGE_BYTES, Memory, Page, key, no_chunks
from kvctrl_lmcache._cache import _clearing, _files, _pins
from kvctrl_lmcache._cache._eviction_holds import hold_file, hold_page
from kvctrl_lmcache._lmcache import CPU, DISK, DiskBackend, Engine, Tokens

FOREVER = 3600.0
# LMCache names a chunk's file model@world_size@rank@hash@dtype.pt. This one is from an earlier run of the engine's rank, which is 1.
OLD = "-models-llama.1f@2@1@-5e0b@bfloat16.pt"


@dataclass(eq=False)
class File:
    path: str
    pins: int = 0
    size = PAGE_BYTES
    shape = (2, 1)
    fmt = SimpleNamespace(token_dim=lambda: 1)

    @property
    def is_pinned(self) -> bool:
        return self.pins > 0

    def pin(self) -> None:
        self.pins += 1

    def unpin(self) -> None:
        self.pins -= 1


class Disk:
    def __init__(self, directory: str, chunks: str) -> None:
        self.path, self.disk_lock = directory, threading.Lock()
        self.dict: dict[str, File] = no_chunks()
        self.disk_worker = SimpleNamespace(put_tasks=[])
        self.current_cache_size, self.max_cache_size = 0, 100 * PAGE_BYTES
        self.backend = cast(DiskBackend, self)
        for chunk in chunks:
            self.write(chunk)

    def _key_to_path(self, chunk: str) -> str:
        return os.path.join(self.path, chunk)

    def write(self, chunk: str) -> None:
        self.dict[chunk] = File(self._key_to_path(chunk))
        Path(self.dict[chunk].path).touch()
        self.current_cache_size += PAGE_BYTES

    def remove(self, chunk: str, force: bool) -> None:
        with contextlib.suppress(OSError):  # as _disk.remove does
            os.remove(self.dict.pop(chunk).path)


class Contents(NamedTuple):
    memory: str
    disk: str


def tokens(prompt: str) -> Tokens:
    return list(map(ord, prompt))


class Chunk(str):
    chunk_hash = 0


def chunks_of(prompt: list[int]) -> list[tuple[int, int, str]]:
    """Returns the start, the end and the key of each chunk."""
    return [(i, i + 1, Chunk(chr(token))) for i, token in enumerate(prompt)]


class ClearingTest(unittest.IsolatedAsyncioTestCase):
    """A prompt is a string, with a token and a chunk for each character. Both locations begin with the chunks a to f, so
    any other character, such as "?", is not cached. A clear returns the number of tokens that it has removed."""

    async def asyncSetUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        os.mkdir(own := os.path.join(directory.name, "own"))
        self.memory, self.disk = Memory("abcdef"), Disk(own, "abcdef")
        self.backends: dict[str, object] = {CPU: self.memory, DISK: self.disk, "RemoteBackend": mock.NonCallableMock(spec=[])}
        self.engine = cast(Engine, SimpleNamespace(
            storage_manager=SimpleNamespace(storage_backends=self.backends),
            use_layerwise=False,
            is_healthy=lambda: True,
            lmcache_worker=SimpleNamespace(loop=asyncio.get_running_loop()),
            config=SimpleNamespace(chunk_size=1),
            metadata=SimpleNamespace(worker_id=1),
            token_database=SimpleNamespace(process_tokens=chunks_of),
        ))

    async def clear(self, prompt: str, location: str) -> int:
        return await _clearing.clear_prompt(self.engine, tokens(prompt), location, FOREVER)

    async def clear_disk(self, seconds: float = FOREVER) -> int:
        return await _clearing.clear_disk(self.engine, seconds)

    def contents(self) -> Contents:
        """Returns the cached chunks, and checks that the disk's files and size match its index."""
        self.assertEqual(sorted(os.listdir(self.disk.path)), sorted(self.disk.dict))
        self.assertEqual(self.disk.current_cache_size, len(self.disk.dict) * PAGE_BYTES)
        return Contents(memory="".join(self.memory.hot_cache), disk="".join(self.disk.dict))

    async def test_removes_a_prompt_from_one_location(self) -> None:
        self.assertEqual(await self.clear("a?c", CPU), 2)
        self.assertEqual(self.contents(), Contents(memory="bdef", disk="abcdef"))
        self.assertEqual(await self.clear("?ef", DISK), 2)
        self.assertEqual(self.contents(), Contents(memory="bdef", disk="abcd"))

    async def test_counts_a_file_with_a_shape_for_each_group_of_layers(self) -> None:
        with mock.patch.object(File, "shape", [File.shape, File.shape]):
            self.assertEqual(await self.clear("?ef", DISK), 2)

    async def test_removes_nothing_without_a_prompt_or_a_location(self) -> None:
        for prompt, location in ("", CPU), ("", DISK), ("abc", ""), ("abc", "RemoteBackend"), ("abc", f"{CPU};unpin"):
            self.assertEqual(await self.clear(prompt, location), 0)
        del self.backends[DISK]
        self.assertEqual(await self.clear_disk(), 0)
        self.assertEqual(self.contents(), Contents(memory="abcdef", disk="abcdef"))

    async def test_a_pinned_beginning_stays_pinned(self) -> None:
        for location in CPU, DISK:
            _pins.run(self.engine, tokens("ab"), location, "pin")
            self.assertEqual(await self.clear("abcd", location), 2)
        self.assertEqual(await self.clear_disk(), 2)
        self.assertEqual(self.contents(), Contents(memory="abef", disk="ab"))
        self.assertEqual(_pins.run(self.engine, [], ";unpin-all", "unpin"), _pins.Response(4))
        self.assertEqual(await self.clear("abcd", CPU), 2)
        self.assertEqual(await self.clear("abcd", DISK), 2)
        self.assertEqual(self.contents(), Contents(memory="ef", disk=""))

    async def test_requests_can_load_what_they_hold(self) -> None:
        page, file = hold_page(self.memory.backend, key("a")), hold_file(self.disk.backend, key("a"))
        assert page and file
        self.memory.hot_cache["b"].is_pinned = True
        self.assertEqual(await self.clear("abc", CPU), 2)  # LMCache's own pin keeps b, but the held page of a is removed.
        self.assertEqual(await self.clear("abc", DISK), 2)  # The held file of a stays.
        self.assertEqual(self.contents(), Contents(memory="bdef", disk="adef"))
        self.assertEqual(cast(Page, page.copy).references, 1)

    async def test_no_lookup_waits_for_the_file_system(self) -> None:
        Path(self.disk.path, OLD).touch()
        remove, were_locked = os.remove, []

        def record(path: str) -> None:
            if path:
                were_locked.append(self.disk.disk_lock.locked())
            remove(path)

        with mock.patch("os.remove", record):
            await self.clear_disk()
        self.assertEqual(were_locked, 7 * [False])

    async def test_a_missing_file_is_no_obstacle(self) -> None:
        os.remove(self.disk.dict["c"].path)
        self.assertEqual(await self.clear_disk(), 6)
        self.assertEqual(self.contents(), Contents(memory="abcdef", disk=""))

    async def test_deletes_only_this_ranks_files_of_earlier_runs(self) -> None:
        own = [OLD, "org-other@main@1@1@7@fp8_e4m3fn.pt", "m@2@1@ab@half@3.pt", "m@2@1@ab@float@user%alice.pt"]
        other_ranks = ["m@2@0@ab@half.pt", "m@16@11@ab@half.pt", "m@1@0@1@half.pt", f"dp1/{OLD}"]
        not_chunks = ["weights.pt", "run@2@1@ab@final.pt", f"{OLD}.bak"]
        others = other_ranks + not_chunks
        directory = Path(self.disk.path).parent
        for name in "dp1", "m@2@1@cd@half.pt":
            (directory / name).mkdir()
        for name in own + others:
            (directory / name).touch()
        (directory / "m@2@1@ef@half.pt").symlink_to("weights.pt")
        self.assertEqual(await self.clear_disk(), 6 + len(own))
        self.assertCountEqual([str(path.relative_to(directory)) for path in directory.rglob("*")],
                              [*others, "own", "dp1", "m@2@1@cd@half.pt", "m@2@1@ef@half.pt"])

    async def test_a_prompts_clear_deletes_only_its_own_files_of_earlier_runs(self) -> None:
        for name in "g", OLD:
            Path(self.disk.path, name).touch()
        self.assertEqual(await self.clear("ag", DISK), 2)
        self.assertCountEqual(os.listdir(self.disk.path), [*"bcdef", OLD])

    async def test_keeps_an_old_file_that_is_stored_again_during_the_clear(self) -> None:
        path = self.disk._key_to_path(OLD)
        Path(path).touch()
        os.utime(path, (1, 1))
        modified = _files.find_unlisted(self.disk.backend, [path])[path]
        self.disk.disk_worker.put_tasks.append(OLD)
        self.assertFalse(_files.delete_unlisted(self.disk.backend, path, modified))
        self.disk.write(self.disk.disk_worker.put_tasks.pop())
        self.assertFalse(_files.delete_unlisted(self.disk.backend, path, modified))
        self.assertEqual(self.contents().disk, f"abcdef{OLD}")

    async def test_reports_files_that_remain_and_deletes_them_later(self) -> None:
        self.disk.write(OLD)
        with mock.patch("os.remove", side_effect=OSError(errno.EROFS, "Read-only file system")):
            for _ in range(2):
                with self.assertRaisesRegex(OSError, "^2 files could not be deleted.*Read-only"):
                    await self.clear("ab", DISK)
            with self.assertRaisesRegex(OSError, "^5 files could not be deleted"):
                await self.clear_disk()
        self.assertEqual(self.disk.dict, {})
        self.assertEqual(await self.clear("abcdef", DISK), 6)
        self.assertEqual(await self.clear_disk(), 1)
        self.assertEqual(self.contents(), Contents(memory="abcdef", disk=""))

    async def test_each_clear_makes_progress_among_too_many_old_files(self) -> None:
        for number in range(20):
            Path(self.disk.path, f"m@2@1@{number}@half.pt").touch()
        clock = itertools.count()  # Each deletion reads it three times, so a clear of 30 seconds deletes 10 files.
        with mock.patch.multiple(_clearing, BATCH_FILES=4, time=SimpleNamespace(monotonic=lambda: next(clock))):
            for remaining in 16, 6:  # of 20 old files and 6 chunks
                with self.assertRaisesRegex(TimeoutError, "after 10 chunks"):
                    await self.clear_disk(seconds=30)
                self.assertEqual(self.disk.dict, {})
                self.assertEqual(len(os.listdir(self.disk.path)), remaining)
            self.assertEqual(await self.clear_disk(seconds=30), 6)
            self.assertEqual(self.contents(), Contents(memory="abcdef", disk=""))

    async def test_a_directory_that_cannot_be_read_still_loses_its_chunks(self) -> None:
        with mock.patch("os.scandir", side_effect=OSError(errno.EIO, "Input/output error")), self.assertRaisesRegex(OSError, "Input/output"):
            await self.clear_disk()
        self.assertEqual(self.contents().disk, "")

    async def test_waits_for_a_chunk_that_is_being_written(self) -> None:
        async def finish_write(seconds: float) -> None:
            if seconds:
                self.disk.write(self.disk.disk_worker.put_tasks.pop())

        for clear in self.clear("g", DISK), self.clear_disk():
            self.disk.disk_worker.put_tasks.append("g")
            with mock.patch("asyncio.sleep", finish_write):
                await clear
            self.assertEqual(self.disk.disk_worker.put_tasks, [])
            self.assertNotIn("g", self.contents().disk)

    async def test_a_slow_disk_shares_the_loop_and_is_finished_by_the_next_clear(self) -> None:
        seen = set()

        async def heartbeats() -> None:
            while True:
                seen.add(len(self.disk.dict))
                await asyncio.sleep(0)

        clock = itertools.count()  # Each deletion reads it three times, so a clear of 9 seconds deletes 3 files.
        task = asyncio.create_task(heartbeats())
        self.addCleanup(task.cancel)
        with mock.patch.object(_clearing, "time", SimpleNamespace(monotonic=lambda: next(clock))):
            with self.assertRaisesRegex(TimeoutError, "after 3 chunks"):
                await self.clear_disk(seconds=9)
            self.assertEqual(await self.clear_disk(seconds=9), 3)
            self.assertEqual(self.contents(), Contents(memory="abcdef", disk=""))
        self.assertLessEqual({1, 2, 3, 4, 5}, seen, "the other task must run after each deletion")


if __name__ == "__main__":
    unittest.main()
