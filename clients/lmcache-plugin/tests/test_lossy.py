"""Tests that a lossy chunk reaches no peer and no store, and that the requests which load one stay apart."""

import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from fake_fleet import Fleet, Key, Rank
from fakes import Memory, Page, key
from kvctrl_lmcache._cache import _cpu, _lookups, _lossy, _notes
from kvctrl_lmcache._lmcache import DISK
from test_peer_reads import end_of_stores


def decompress(rank: Rank, chunks: str) -> None:
    cache: Any = rank.local_cpu_backend.hot_cache
    for chunk in chunks:
        _cpu.set_lossy(cache[Key(chunk)], True)


class Request:
    """Its one block hash is its salt."""

    def __init__(self, notes: list[_notes.Notes], **parameters: object) -> None:
        self.kv_transfer_params, self.cache_salt = parameters, "tenant"
        self.block_hashes: list[str] = []
        self._block_hasher: Any = lambda request: [request.cache_salt]
        self.update_block_hashes()
        self.view: Any = self
        _lossy.record_hit(self.view, notes)

    def update_block_hashes(self) -> None:
        self.block_hashes += self._block_hasher(self)


class PeersTest(unittest.IsolatedAsyncioTestCase):
    async def test_a_loan_ends_before_the_first_lossy_chunk(self) -> None:
        for lossy, want in ("", "abc"), ("c", "ab"), ("b", "a"), ("abc", ""):
            with self.subTest(lossy):
                fleet = Fleet()
                decompress(holder := fleet.add("holder", "abc"), lossy)
                self.assertEqual(await fleet.add("reader").read("abc"), want)
                self.assertEqual(holder.held_pages(), 0)

    async def test_a_lossy_copy_hides_neither_an_exact_one_nor_other_prompts(self) -> None:
        fleet = Fleet()
        decompress(fleet.add("lossy", "abcx"), "bc")
        fleet.add("exact", "abc")
        reader = fleet.add("reader")
        self.assertEqual(await reader.read("abc"), "abc")
        self.assertEqual(await reader.read("x"), "abcx")

    async def test_a_read_does_not_store_a_lossy_chunk_that_was_in_its_way(self) -> None:
        fleet = Fleet()
        fleet.add("holder", "abc")
        decompress(reader := fleet.add("reader", "b"), "b")
        await reader.read("abc", may_store=True)
        await end_of_stores()
        self.assertEqual(reader.stores[DISK], "a")


class RankTest(unittest.TestCase):
    def test_a_reused_page_is_exact(self) -> None:
        page: Any = Page()
        _cpu.set_lossy(page, True)
        self.assertFalse(_cpu.is_lossy(_cpu.allocate(lambda *_: page, Memory("").backend, None, None)))

    def test_the_scheduler_learns_where_the_lossy_chunks_of_a_hit_end(self) -> None:
        memory: Any = Memory("abc")
        memory.keys_in_request = []
        _cpu.set_lossy(memory.hot_cache["b"], True)
        engine = mock.Mock(use_layerwise=False, config=SimpleNamespace(local_disk=None))
        engine.token_database.process_tokens = lambda tokens, **_: [(n, n + 1, key(chunk)) for n, chunk in enumerate(tokens)]

        def look_up(_engine: object, chunks: str, *_: object) -> int:
            return sum(_lookups.memory_contains(mock.Mock(), memory, key(chunk), pin=True) for chunk in chunks)

        def ask_rank(_sender: object, chunks: Any) -> list[bytes]:
            responses: list[bytes] = []
            hit = _lookups.lookup(look_up, engine, chunks, lookup_id=chunks, pin=True)
            _notes.send_notes(lambda *args: responses.append(args[-1]), None, b"", hit.to_bytes(4, "big"))
            return responses

        for chunks, want in ("abc", [{_lossy.NOTE: 2}]), ("a", []):
            with self.subTest(chunks), _notes.collecting() as notes:
                self.assertEqual(_notes.receive_notes(ask_rank, None, chunks), [len(chunks).to_bytes(4, "big")])
                self.assertEqual(notes, want)

    def test_an_engine_whose_scheduler_cannot_learn_that_takes_no_lossy_chunks(self) -> None:
        for name in _lossy.CONFLICTS:
            config: Any = SimpleNamespace(**dict.fromkeys(_lossy.CONFLICTS) | {name: True})
            self.assertRaisesRegex(RuntimeError, name, _lossy.check_supported, config)


class SchedulerTest(unittest.TestCase):
    LOSSY = [{}, {_lossy.NOTE: 256}]  # on the second rank

    def test_an_exact_hit_changes_nothing(self) -> None:
        request = Request([])
        self.assertEqual((_lossy.admit_load(request.view, 0, 512), _lossy.is_affected(request.view), request.block_hashes), (512, False, ["tenant"]))

    def test_lossy_chunks_matter_only_if_they_are_loaded(self) -> None:
        for computed, is_affected in (240, True), (256, False), (512, False):
            request = Request(self.LOSSY)
            _lossy.admit_load(request.view, computed, 512)
            self.assertIs(_lossy.is_affected(request.view), is_affected)

    def test_lossy_requests_share_blocks_only_with_each_other(self) -> None:
        first, second = Request(self.LOSSY), Request(self.LOSSY)
        for request in first, second:
            self.assertEqual([_lossy.admit_load(request.view, 0, 512) for _ in range(2)], [None, 512])
            _lossy.record_hit(request.view, [])  # It is preempted, and the chunk is deleted.
            self.assertTrue(_lossy.is_affected(request.view))
        self.assertEqual(first.block_hashes, second.block_hashes)
        self.assertRegex(first.block_hashes[0], ".+ tenant")

    def test_a_prefiller_computes_the_prompt_instead(self) -> None:
        for name in "do_remote_decode", "disagg_spec":
            request = Request(self.LOSSY, **{name: True})
            self.assertEqual((_lossy.admit_load(request.view, 0, 512), _lossy.is_affected(request.view)), (0, False))
