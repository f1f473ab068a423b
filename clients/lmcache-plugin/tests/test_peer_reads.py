"""Tests reads between ranks: only correct chunks are stored, no failure lasts, and every page returns to its pool.

A prompt is a string, with one character for each chunk. A rank's cache has eight pages unless a test says otherwise.
Rank.read returns all chunks that the cache holds after the read.
"""

import asyncio
import logging
import unittest
from typing import Any, cast
from unittest import mock

from fake_fleet import Fleet, Key, Rank, until
from fakes import PAGE_BYTES
from kvctrl_lmcache._cache import _cpu
from kvctrl_lmcache._cache._eviction_holds import hold_page
from kvctrl_lmcache._moves import _transfer
from kvctrl_lmcache._peers import _deferral, _lender, _locator, _metrics, _peer, _reader
from kvctrl_lmcache._sharing import _weights


def results() -> list[str]:
    """Returns the outcome of each read that the metrics have recorded since the last call."""
    stats = _metrics.take()
    return [kind for kind, _, _ in stats.events if kind != _metrics.STARTED] if stats else []


class ReadTest(unittest.IsolatedAsyncioTestCase):
    async def asyncSetUp(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        quiet = mock.patch.object(logging.getLogger("kvctrl_lmcache"), "handlers", [logging.NullHandler()])
        quiet.start()
        self.addCleanup(quiet.stop)
        self.fleet = Fleet()
        self.holder = self.fleet.add("holder", "abc")
        self.reader = self.fleet.add("reader")
        _metrics.take()

    async def asyncTearDown(self) -> None:
        for link, loan in list(_lender._loans.items()):
            _lender._end(link, loan.id)
        leaking = [name for name, rank in self.fleet.ranks.items() if rank.held_pages()]
        self.assertEqual(leaking, [], "ranks that have leaked pages")

    async def held_read(self, reader: Rank, prompt: str) -> tuple["asyncio.Task[str]", asyncio.Event]:
        """Starts a read, and returns it with a gate. The read's transfer is blocked until the gate is set."""
        gate = asyncio.Event()
        before = reader.transfers
        reader.before_transfer = gate.wait
        read = asyncio.create_task(reader.read(prompt))
        await until(lambda: reader.transfers > before)
        return read, gate

    async def test_reads_the_missing_part_of_a_prefix(self) -> None:
        self.reader.store("a")
        self.assertEqual(await self.reader.read("abcd"), "abc")
        self.assertEqual(self.holder.held_pages(), 0)
        stats = _metrics.take()
        assert stats
        self.assertEqual([event[:2] for event in stats.events], [("hit", 2 * PAGE_BYTES)])

    async def test_reads_nothing_that_the_engine_has(self) -> None:
        self.assertEqual(await self.reader.read("abcd", computed=3), "")
        self.assertEqual(await self.reader.read("abcd", computed=2), "abc")
        lookups = self.fleet.lookups
        await self.reader.read("ab")
        self.assertEqual(self.fleet.lookups, lookups)

    async def test_concurrent_requests_share_one_transfer(self) -> None:
        await asyncio.gather(*(self.reader.read("abc") for _ in range(5)))
        self.assertEqual(self.reader.chunks(), "abc")
        self.assertEqual(self.reader.transfers, 1)

    async def test_takes_at_most_half_of_either_cache(self) -> None:
        self.assertEqual(await self.fleet.add("small reader", size=4).read("abc"), "ab")
        self.fleet.add("small-holder", "wxyz", size=4)
        self.assertEqual(await self.reader.read("wxyz"), "wx")

    async def test_skips_a_transfer_that_could_not_exceed_what_the_engine_has(self) -> None:
        small = self.fleet.add("small-reader", size=4)
        self.assertEqual(await small.read("abc", computed=2), "")
        holder = self.fleet.add("small-holder", "wxyz", size=4)
        self.assertEqual(await self.reader.read("wxyz", computed=2), "")
        self.assertEqual(holder.held_pages(), 0)
        self.assertEqual(results(), ["miss", "miss"])

    async def test_requests_leave_a_page_for_the_disk_during_a_read(self) -> None:
        self.holder.store("12345")
        self.reader.store("12345")
        read, gate = await self.held_read(self.reader, "abc")
        for rank in self.holder, self.reader:
            backend: Any = rank.local_cpu_backend
            holds = [hold_page(backend, cast(Any, Key(chunk)), keep_a_page_free=True) for chunk in "12345"]
            # The read takes three of the eight pages, and one must stay free, so the fifth hold fails.
            self.assertEqual([bool(hold) for hold in holds], 4 * [True] + [False])
            for hold in filter(None, holds):
                hold.release()
        gate.set()
        await read

    async def test_new_chunks_do_not_evict_their_prefix(self) -> None:
        self.reader.store("a1234567")
        self.assertEqual(await self.reader.read("abc"), "a34567bc")

    async def test_lent_pages_are_not_evicted(self) -> None:
        read, gate = await self.held_read(self.reader, "abc")
        self.holder.store("12345678")
        gate.set()
        self.assertEqual(await read, "abc")

    async def test_discards_a_transfer_that_outlasts_its_loan(self) -> None:
        with mock.patch.object(_lender, "LOAN_SECONDS", 0):
            read, gate = await self.held_read(self.reader, "abc")
        await until(lambda: not self.holder.held_pages())
        self.holder.store("12345678")
        gate.set()
        self.assertEqual(await read, "")
        self.assertEqual(results(), ["failed"])

    async def test_passes_over_peers_that_it_cannot_use(self) -> None:
        self.fleet.add("tuned", "abcd", checksum="tuned")
        self.fleet.add("second-rank", "abcd", number=1)
        self.fleet.add("old", "abcd").has_plugin = False
        self.fleet.add("reloaded", "abcd").weights.is_original = False
        with self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
            self.assertEqual(await self.reader.read("abcd"), "abc")
        reasons = "other weights than the reader", "it is rank 1", "no engine plugin", "may have changed"
        for line, reason in zip(logs.output, reasons, strict=True):
            self.assertIn(reason, line)
        self.assertEqual(await self.reader.read("abcd"), "abc")
        self.assertEqual(results(), 4 * ["refused"] + ["hit"])

    async def test_older_kvctrl_that_names_a_skipped_peer_causes_a_miss(self) -> None:
        self.fleet.ignores_skip = True
        self.fleet.add("tuned", "abcd", checksum="tuned")
        self.assertEqual(await self.reader.read("abcd"), "")
        self.assertEqual(self.fleet.lookups, 2)

    async def test_change_of_weights_discards_a_running_read(self) -> None:
        for name, attribute, value in (
            ("noticed", "identity", _weights.Identity("settings", "tuned")),
            ("possible", "is_original", False),
        ):
            with self.subTest(name):
                reader = self.fleet.add(name)
                read, gate = await self.held_read(reader, "abc")
                setattr(reader.weights, attribute, value)
                gate.set()
                self.assertEqual(await read, "")

    async def test_does_not_read_after_a_possible_change_of_weights(self) -> None:
        self.reader.weights.is_original = False
        self.assertEqual(await self.reader.read("abc"), "")
        self.assertEqual(self.fleet.lookups, 0)

    async def test_repeats_its_handshake_with_a_restarted_peer(self) -> None:
        await self.reader.read("abc")
        self.fleet.add("holder", "xyz")
        self.assertEqual(await self.reader.read("xyz"), "abcxyz")

    async def test_survives_one_lost_request(self) -> None:
        self.holder.lost_requests = 1
        self.assertEqual(await self.reader.read("abc"), "abc")

    async def test_late_offer_does_not_stay_lent(self) -> None:
        self.holder.late_responses = 1
        self.assertEqual(await self.reader.read("abc"), "abc")
        self.assertEqual(self.holder.held_pages(), 0)

    async def test_skips_a_silent_peer_for_a_while(self) -> None:
        self.holder.lost_requests = 2
        self.assertEqual(await self.reader.read("abc"), "")
        self.assertEqual(await self.reader.read("abc"), "")
        self.assertEqual(results(), ["timeout"])
        self.reader.reader._peers["holder"]._paused_until -= _peer.PAUSE_SECONDS
        self.assertEqual(await self.reader.read("abc"), "abc")
        self.assertEqual(len(self.holder.links), 1)

    async def test_skips_a_frozen_peer_until_its_transfer_ends(self) -> None:
        reader = self.fleet.add("impatient")
        self.fleet.add("healthy", "xy")
        await reader.read("a")
        results()  # Discard the outcome of that read.
        peer = reader.reader._peers["holder"]
        peer._timeout_seconds = 0
        with mock.patch.object(_peer, "PAUSE_SECONDS", 0):
            read, gate = await self.held_read(reader, "abc")
            await until(peer.is_skipped)
        reader.before_transfer = mock.AsyncMock()
        self.assertEqual(await reader.read("abc"), "a")
        self.assertEqual(await reader.read("xy"), "axy")
        self.assertEqual(reader.transfers, 3)
        gate.set()
        self.assertEqual(await read, "axybc")
        self.assertIs(peer.is_skipped(), False)
        self.assertEqual(results(), ["timeout", "hit"])

    async def test_queue_does_not_count_against_a_healthy_peer(self) -> None:
        read, gate = await self.held_read(self.reader, "abc")
        peer = self.reader.reader._peers["holder"]
        await peer.read([], known=0, deadline=0)
        gate.set()
        self.assertEqual(await read, "abc")
        self.assertIs(peer.is_skipped(), False)
        self.assertEqual(results(), ["timeout", "hit"])

    async def test_pages_of_a_broken_transfer_return_only_when_nothing_can_arrive(self) -> None:
        for error, delay, held in (
            ("nixlRemoteDisconnectError", 600, 3),  # The pages of all three chunks are held until the delay has passed.
            ("nixlRemoteDisconnectError", 0, 0),
            ("nixlBackendError", 0, 3),  # After any other error, they never return.
        ):
            with (self.subTest(error),
                  mock.patch.object(_transfer, "DISCONNECT_SECONDS", delay),
                  mock.patch.object(_cpu, "_leaked", [])):
                fleet = Fleet()
                fleet.add("holder", "abc")
                reader = fleet.add("reader")
                reader.before_transfer = mock.AsyncMock(side_effect=type(error, (Exception,), {}))
                self.assertEqual(await reader.read("abc"), "")
                await asyncio.sleep(0.001)  # Timers run in order, so one without a delay fires first.
                self.assertEqual(reader.held_pages(), held)

    async def test_stops_before_failing_transfers_use_up_the_cache(self) -> None:
        fleet = Fleet()
        for number in range(4):
            fleet.add(f"holder-{number}", "abc")
        reader = fleet.add("reader")
        reader.before_transfer = mock.AsyncMock(side_effect=RuntimeError)
        with mock.patch.object(_cpu, "_leaked", []), self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
            for _ in range(2):
                await reader.read("abc")
        self.assertEqual(reader.transfers, 1)
        self.assertEqual(reader.held_pages(), 3)
        self.assertIn("until it restarts, because failed transfers", logs.output[-1])

    async def test_burst_waits_inline_only_for_its_first_lookup(self) -> None:
        with mock.patch("threading.Event.wait") as wait:
            for request in "123":
                self.reader.reader.start(request, cast(Any, list("xyz")), 0)
        self.assertEqual(wait.call_count, 1)
        await until(lambda: not any(map(self.reader.reader.is_reading, "123")))

    async def test_does_without_a_silent_kvctrl_for_a_while(self) -> None:
        self.fleet.is_silent = True
        self.assertEqual(await self.reader.read("abc"), "")
        self.assertEqual(await self.reader.read("abc"), "")
        self.assertEqual(results(), ["lookup_failed"])
        self.fleet.is_silent = False
        self.reader.reader._locator._paused_until -= _locator.PAUSE_SECONDS
        self.assertEqual(await self.reader.read("abc"), "abc")


class LookupTest(unittest.TestCase):
    def test_ordinary_lookups_pass_through(self) -> None:
        for parameters in None, {"lmcache.skip_save": True}:
            lmcache_lookup = mock.Mock(return_value=512)
            answer = _reader.answer_scheduler(mock.Mock(), lmcache_lookup, mock.Mock(), request_configs=parameters)
            self.assertEqual(answer, 512)

    def test_scheduler_gets_an_answer_after_an_error(self) -> None:
        engine: Any = mock.Mock(storage_manager=None)
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            answer = _reader.answer_scheduler(mock.Mock(), mock.Mock(), engine, request_configs={_deferral.READ: 0})
        self.assertEqual(answer, 0)


if __name__ == "__main__":
    unittest.main()
