"""Tests reads between ranks: only correct chunks are stored, no failure lasts, and every page returns to its pool.

A prompt is a string, with one character for each chunk. A rank's cache has eight pages unless a test says otherwise.
Rank.read returns all chunks that the cache holds after the read.
"""

import asyncio
import contextvars
import logging
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast
from unittest import mock

from fake_fleet import Fleet, Key, Rank, until
from fakes import PAGE_BYTES
from kvctrl_lmcache._cache._eviction_holds import hold_page
from kvctrl_lmcache._lmcache import CPU, DISK
from kvctrl_lmcache._moves import _transfer
from kvctrl_lmcache._peers import _deferral, _idle, _lender, _locator, _metrics, _peer, _reader, _stores
from kvctrl_lmcache._sharing import _weights


def results() -> list[str]:
    """Returns the outcome of each read that the metrics have recorded since the last call."""
    stats = _metrics.take()
    return [kind for kind, _, _ in stats.events if kind != _metrics.STARTED] if stats else []


async def end_of_stores() -> None:
    await until(lambda: all(thread.name != "kvctrl-store" for thread in threading.enumerate()))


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
        self.assertEqual(await self.reader.read("abcd", known=3), "")
        self.assertEqual(await self.reader.read("abcd", known=2), "abc")
        lookups = self.fleet.lookups
        await self.reader.read("ab")
        self.assertEqual(self.fleet.lookups, lookups)

    async def test_read_must_add_the_minimum_to_what_the_engine_would_load(self) -> None:
        self.holder.store("d")
        for own, minimum, want in ("", 4, "abcd"), ("", 5, ""), ("a", 4, "abcd"), ("ab", 2, "abcd"), ("abc", 2, "abc"):
            with self.subTest(own=own, minimum=minimum):
                reader = self.fleet.add("reader", own)
                reader.engine.config.min_retrieve_tokens = minimum
                self.assertEqual(await reader.read("abcde", known=minimum - 1), want)

    async def test_stores_its_chunks_where_a_computed_request_would(self) -> None:
        for location, may_store, want in (
            (None, True, {DISK: "abc", "remote": "abc"}),
            (None, False, {DISK: "", "remote": "ab"}),
            (DISK, True, {DISK: "abc", "remote": "ab"}),
            (CPU, True, {DISK: "", "remote": "ab"}),
        ):
            with self.subTest(location=location, may_store=may_store):
                reader = self.fleet.add("reader")
                reader.stores["remote"] = "ab"
                reader.engine.store_location = location
                self.assertEqual(await reader.read("abc", may_store=may_store), "abc")
                await end_of_stores()
                self.assertEqual(reader.stores, want)

    def stall_remote_store(self) -> threading.Event:
        """Gives the reader a remote store that answers only after the returned gate is set."""
        storage, gate = self.reader.engine.storage_manager, threading.Event()
        self.addCleanup(gate.set)
        contains = storage.batched_contains
        storage.batched_contains = lambda keys, names: ("remote" not in names or gate.wait()) and contains(keys, names)
        self.reader.stores["remote"] = ""
        return gate

    async def test_stalled_store_holds_no_pages_and_delays_nothing(self) -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
        gate = self.stall_remote_store()
        chunks = [chr(ord("A") + number) for number in range(_stores.MAX_PENDING + 1)]
        for chunk in chunks:
            self.holder.store(chunk)
            self.assertIn(chunk, await self.reader.read(chunk, may_store=True))
            await until(lambda: self.reader.stores[DISK].endswith(self.reader.chunks()[-1]) and not self.reader.held_pages())
        await asyncio.wait_for(asyncio.to_thread(int), 60)
        cached = self.reader.chunks()
        gate.set()
        await end_of_stores()
        self.assertEqual(sorted(self.reader.stores["remote"]), list(cached[:-1]), "the last read exceeded the limit")

    async def test_stalled_store_gets_no_chunks_of_old_weights(self) -> None:
        gate = self.stall_remote_store()
        self.assertEqual(await self.reader.read("abc", may_store=True), "abc")
        self.reader.weights.identity = _weights.Identity("settings", "tuned")
        gate.set()
        await end_of_stores()
        self.assertEqual(self.reader.stores["remote"], "")

    async def test_unreachable_peer_costs_no_pages_and_delays_one_request_after_each_pause(self) -> None:
        self.reader.store("12345678")
        self.holder.nixl_agent.rejects = True
        with self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
            self.assertEqual(await self.reader.read("abc"), "12345678")
        self.assertRegex(logs.output[-1], "the peer holder .* on all ports")
        self.assertEqual((self.holder.held_pages(), self.reader.held_pages()), (0, 0))

        self.holder.nixl_agent.rejects = False
        self.reader.reader._peers["holder"]._paused_until -= _peer.PAUSE_SECONDS
        read, gate = await self.held_read(self.reader, "abc")
        self.assertEqual(await self.reader.read("abc"), "45678")
        gate.set()
        self.assertEqual(await read, "45678abc")
        self.assertEqual(results(), ["failed", "hit"])

    async def test_requests_do_not_wait_for_a_blocked_event_loop(self) -> None:
        reader = self.reader.reader
        for request in "12":  # The loop runs only when this test awaits something.
            self.reader.start(request, "abc")
        with mock.patch("time.monotonic", return_value=reader._reads["1"].need.deadline + 1e-6):
            self.assertFalse(self.reader.start("3", "abc"))
            self.assertEqual(reader.poll(), ([], []))
        await until(lambda: not any(read.is_running for read in reader._reads.values()))
        self.assertEqual(await self.reader.read("abc"), "abc")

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
        self.assertEqual(await small.read("abc", known=2), "")
        holder = self.fleet.add("small-holder", "wxyz", size=4)
        self.assertEqual(await self.reader.read("wxyz", known=2), "")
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
        with self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
            self.assertEqual(await self.reader.read("abcd"), "abc")
        reasons = "other weights than the reader", "it is rank 1", "no engine plugin"
        for line, reason in zip(logs.output, reasons, strict=True):
            self.assertIn(reason, line)
        self.assertEqual(await self.reader.read("abcd"), "abc")
        self.assertEqual(results(), 3 * ["refused"] + ["hit"])

    async def test_change_of_weights_discards_a_running_read(self) -> None:
        read, gate = await self.held_read(self.reader, "abc")
        self.reader.weights.identity = _weights.Identity("settings", "tuned")
        gate.set()
        self.assertEqual(await read, "")

    async def test_repeats_its_handshake_with_a_restarted_peer(self) -> None:
        await self.reader.read("abc")
        self.fleet.add("holder", "xyz")
        self.assertEqual(await self.reader.read("xyz"), "abcxyz")

    async def test_keeps_its_connection_until_it_fails_or_is_idle(self) -> None:
        def are_closed() -> list[bool]:
            return [connection.close.called for connection in self.reader.connections]

        for prompt in "a", "ab":
            await self.reader.read(prompt)
        self.assertEqual(are_closed(), [False])
        self.holder.lost_requests = 1
        await self.reader.read("abc")
        self.assertEqual(are_closed(), [True])
        with mock.patch.object(_idle, "IDLE_SECONDS", 0):
            reader = self.fleet.add("second")
            await reader.read("abc")
            await until(lambda: all(connection.close.called for connection in reader.connections))

    async def test_late_offer_does_not_stay_lent(self) -> None:
        self.holder.late_responses = 1
        self.assertEqual(await self.reader.read("abc"), "")
        self.reader.reader._peers["holder"]._paused_until -= _peer.PAUSE_SECONDS
        self.assertEqual(await self.reader.read("abc"), "abc")
        self.assertEqual(self.holder.held_pages(), 0)

    async def test_skips_a_silent_peer_for_a_while(self) -> None:
        self.holder.lost_requests = 1
        self.assertEqual(await self.reader.read("abc"), "")
        self.assertEqual(await self.reader.read("abc"), "")
        self.assertEqual(results(), ["timeout"])
        self.reader.reader._peers["holder"]._paused_until -= _peer.PAUSE_SECONDS
        self.assertEqual(await self.reader.read("abc"), "abc")
        self.assertEqual(len(self.holder.nixl_agent.handles), 1)

    async def test_skips_a_frozen_peer_until_its_transfer_ends(self) -> None:
        reader = self.fleet.add("impatient")
        self.fleet.add("healthy", "xy")
        await reader.read("a")
        results()  # Discard the outcome of that read.
        peer = reader.reader._peers["holder"]
        read, gate = await self.held_read(reader, "abc")
        queued = asyncio.create_task(reader.read("ab"))
        await until(lambda: self.fleet.lookups == 3)
        peer._declare_overdue()
        self.assertEqual(await queued, "a")
        peer._paused_until = 0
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
        await peer.read(_peer.Need([], known=0, may_store=False, deadline=0))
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
                  mock.patch.object(_transfer, "_leaked", [])):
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
        with mock.patch.object(_transfer, "_leaked", []), self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
            for _ in range(2):
                await reader.read("abc")
        self.assertEqual(reader.transfers, 1)
        self.assertEqual(reader.held_pages(), 3)
        self.assertIn("until it restarts, because failed transfers", logs.output[-1])

    async def test_start_waits_for_nothing_and_a_poll_reports_each_delivery_once(self) -> None:
        reader = self.reader.reader
        for request, prompt in ("hit", "abc"), ("same", "abc"), ("miss", "xyz"):
            self.assertTrue(self.reader.start(request, prompt))
        self.assertEqual((reader.poll(), self.fleet.lookups), ((["hit", "same", "miss"], []), 0))
        await until(lambda: not any(read.is_running for read in reader._reads.values()))
        self.assertFalse(self.reader.start("cached", "abc"))
        self.assertEqual([reader.poll(), reader.poll()], [([], ["hit", "same"]), ([], [])])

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

    def test_only_a_request_that_waits_gives_up_its_chunks(self) -> None:
        plan = {"known": 0, "wanted": 2, "may_store": True}
        for is_started in True, False:
            engine = mock.Mock(config=mock.Mock(chunk_size=256))
            _reader._by_engine[engine] = mock.Mock(start=mock.Mock(return_value=is_started))
            contextvars.Context().run(_reader.answer_scheduler, mock.Mock(), mock.Mock(return_value=256), engine,
                                      hashes=[1, 2], lookup_id="r", request_configs={_deferral.READ: plan})
            self.assertEqual(engine.lookup_unpin.call_args_list, [mock.call("r")] if is_started else [])

    def test_scheduler_gets_an_answer_after_an_error(self) -> None:
        engine: Any = mock.Mock(storage_manager=None)
        lmcache_lookup = mock.Mock(return_value=512)
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            answer = _reader.answer_scheduler(mock.Mock(), lmcache_lookup, engine, request_configs={_deferral.READ: {"known": 0}})
        self.assertEqual(answer, 512)
        lmcache_lookup.assert_called_once_with(engine, request_configs=None)


if __name__ == "__main__":
    unittest.main()
