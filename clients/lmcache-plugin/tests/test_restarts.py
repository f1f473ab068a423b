"""Tests which chunks and pins a restarted engine gets back."""

import errno
import gc
import os
import time
import unittest
from pathlib import Path
from unittest import mock

from fake_volume import CHUNK_BYTES, Volume, overwrite
from kvctrl_lmcache._cache import _directories, _disk, _pins
from kvctrl_lmcache._lmcache import DISK
from kvctrl_lmcache._reports import _message
from kvctrl_lmcache._restarts import _journal, _keeper, _leftovers, _owners, _recorder, _saved_pins

LOG = "kvctrl_lmcache"


class VolumeTest(unittest.TestCase):
    def setUp(self):
        self.volume = Volume(self)

    def adopt_partly(self, instance):
        [rank] = self.volume.launch(instance)
        while len(rank.disk.dict) < 2:
            rank.step()
        return rank

    def sweep_after(self, rank, seconds):
        _leftovers.sweep(rank.disk.path)
        for mark in self.volume.root.glob(f"*/{_leftovers.MARK}"):
            os.utime(mark, (0, mark.stat().st_mtime - seconds))
        _leftovers.sweep(rank.disk.path)


class ChunksTest(VolumeTest):
    def test_chunks_keep_their_order_behind_the_new_ones(self):
        self.volume.leave("a", "abcdeb")
        [rank] = self.volume.launch("a")
        rank.store("xd")
        self.volume.settle()
        self.assertEqual((rank.chunks(), rank.disk.current_cache_size), ("acebxd", 6 * CHUNK_BYTES))
        self.assertEqual(_message._describe_disk(rank), {"disk": {"persistent": True, "recovery": "", "recovered_chunks": 4, "recovered_pins": 0}})
        self.assertEqual(os.listdir(self.volume.root), [os.path.basename(rank.disk.path)])
        rank.kill()
        self.assertEqual(self.volume.start("a").chunks(), "acebxd")

    def test_a_smaller_disk_keeps_the_latest(self):
        self.volume.leave("a", "abcde")
        self.assertEqual((self.volume.start("a", chunks=3).chunks(), len(self.volume.files())), ("cde", 3))

    def test_a_long_journal_is_rewritten(self):
        rank = self.volume.start("a", chunks=3)
        with mock.patch.object(_journal, "SPARE_LINES", 0):
            for chunk in 20 * "abcd" + "c":
                rank.store(chunk)
                rank.step()
            self.volume.now += _keeper.TIDY_SECONDS
            rank.stop()
        self.assertEqual(len(Path(rank.disk.path, _journal.NAME).read_text().splitlines()), 3)
        self.assertEqual(self.volume.start("a").chunks(), "bdc")

    def test_only_durable_chunks_survive_a_power_cut(self):
        rank = self.volume.start("a")
        rank.store("ab")
        rank.step()
        rank.delete("b")
        rank.store("bc")  # The journal still has the first b.
        os.utime(rank.disk._key_to_path(rank._make_key_by_hash(ord("b"))), (1, 1))  # The file system's clock is too coarse for this test.
        self.volume.cut_power()
        self.assertEqual(self.volume.start("a").chunks(), "a")

    def test_syncs_give_way_to_writes_for_a_while(self):
        for steps, want in (1, ""), (int(_keeper.BURST_SECONDS), "a"):
            rank = self.volume.start("a")
            rank.step()
            rank.store("a")
            rank.disk.disk_worker.insert_put_task(rank._make_key_by_hash(ord("b")))
            for _ in range(steps):
                rank.step()
            rank.kill()
            self.assertEqual((successor := self.volume.start("a")).chunks(), want)
            successor.stop()

    def test_damaged_files_are_misses(self):
        directory = self.volume.leave("a", "abcdef")
        a, b, c, d, *_ = sorted(directory.glob("*.pt"))
        overwrite(a, a.read_bytes()[:-1])
        overwrite(b, bytes(CHUNK_BYTES))
        c.unlink()
        os.utime(d, (1, 1))
        self.assertEqual((self.volume.start("a").chunks(), len(self.volume.files())), ("ef", 2))

    def test_damaged_records_cost_only_what_they_describe(self):
        for name, damage, want in ((_journal.NAME, lambda text: text[:-9], "ab"), (_journal.NAME, lambda text: bytes(9) + text[9:], "bc"),
                                   (_journal.NAME, lambda text: text.replace(b"uint8\",{", b"new\",{", 1), "bc"),
                                   (_journal.NAME, lambda text: b"\xff\n+ 1 []\n" + text.replace(b'["model', b'["../model', 1), "bc"),
                                   (_owners.NAME, lambda text: text[:-1], ""), (_owners.NAME, lambda _: b"[1]", ""),
                                   (_owners.NAME, lambda text: text.replace(b'"format": 1', b'"format": 2'), "")):
            path = self.volume.leave("a", "abc") / name
            path.write_bytes(damage(path.read_bytes()))
            rank = self.volume.start("a")
            self.assertEqual(rank.chunks(), want, name)
            self.volume.wipe()

    def test_other_engines_start_cold_and_say_why(self):
        self.volume.leave("a", "abc")
        for options, reason in ({"weights": "new"}, "in its weights"), ({"ranks": 2}, "in its number of ranks"):
            with self.assertLogs(LOG) as log:
                ranks = self.volume.launch("a", **options)
                self.volume.settle()
            self.assertEqual({rank.chunks() for rank in ranks}, {""})
            self.assertIn(reason, "".join(log.output))

    def test_a_directory_has_no_identity_before_the_weights_have_one(self):
        self.volume.leave("a", "ab")
        self.volume.leave("a", "c", is_identified=False)
        self.assertEqual(self.volume.start("a").chunks(), "ab")

    def test_unknown_weights_keep_nothing(self):
        [rank] = self.volume.launch("a", is_identified=False)
        rank.origin.set_result("")
        with self.assertLogs(LOG, "WARNING"):
            self.volume.settle()
        rank.load_weights("old")
        self.assertFalse(rank.keeper.is_persistent)

    def test_a_disk_is_persistent_only_if_a_successor_can_read_its_record(self):
        def is_persistent_after_a_while():
            self.volume.now += _keeper.TIDY_SECONDS
            self.volume.settle()
            return _message._describe_disk(rank)["disk"]["persistent"]

        cannot_write = mock.patch.object(_owners, "write", side_effect=OSError(errno.EROFS, "read-only"))
        [rank] = self.volume.launch("a")
        with cannot_write, self.assertLogs(LOG, "WARNING"):
            self.assertFalse(is_persistent_after_a_while())
        self.assertTrue(is_persistent_after_a_while())
        with cannot_write:
            self.assertRaises(OSError, rank.keeper._publish, predecessors=["other"])
            self.assertTrue(is_persistent_after_a_while())  # The earlier record has the identity.
            os.remove(Path(rank.disk.path, _owners.NAME))
            self.assertFalse(is_persistent_after_a_while())
        self.assertTrue(is_persistent_after_a_while())

    def test_a_directory_has_its_identity_only_with_its_first_weights(self):
        for updates, want in (["new"], ""), (["new", "old"], "c"), (["old"], "c"):
            rank = self.volume.start("a")
            for weights in updates:
                rank.store("ab")
                rank.step()
                rank.load_weights(weights)
            rank.store("c")
            self.volume.now += _keeper.TIDY_SECONDS
            rank.stop()
            rank = self.volume.start("a")
            self.assertEqual(rank.chunks(), want, updates)
            self.volume.wipe()

    def test_new_weights_end_an_adoption(self):
        self.volume.leave("a", "abcdef")
        rank = self.adopt_partly("a")
        rank.load_weights("new")
        self.volume.settle()
        self.assertEqual(self.volume.files(), [])

    def test_an_adapter_gets_only_the_chunks_of_its_files(self):
        for files, is_early, want in ("first", True, "ab"), ("first", False, "ab"), ("second", True, "a"), ("second", False, "a"):
            rank = self.volume.start("a")
            rank.store("a")
            rank.store("b", adapter="first")
            rank.stop()
            rank.disk.dict.clear(), rank.disk.dict.unpinned.clear()  # Labels live as long as their keys, and would end with the process.
            gc.collect(0)
            [rank] = self.volume.launch("a")
            if not is_early:
                self.volume.settle()
            rank.load_adapter(files)
            self.volume.settle()
            self.assertEqual(rank.chunks(), want, (files, is_early))
            self.volume.wipe()

    def test_a_rank_whose_directory_was_deleted_records_the_new_one(self):
        rank = self.volume.start("a")
        list(_leftovers.remove(rank.disk.path))
        with self.assertLogs(LOG, "WARNING"):
            rank.store("ab")
        self.volume.now += _keeper.TIDY_SECONDS
        rank.stop()
        self.assertEqual(self.volume.start("a").chunks(), "b")


class SuccessionTest(VolumeTest):
    def test_engines_that_restart_together_get_their_own(self):
        for instances, want in ("ba", ["34", "12"]), ("xy", None):
            old = [self.volume.launch(instance, ranks=2) for instance in "ab"]
            self.volume.settle()
            for engine, prompt in zip(old, ("12", "34")):
                for rank in engine:
                    rank.store(prompt)
            for rank in old[0][0], old[1][0], old[1][1], old[0][1]:  # Each rank alone would choose another engine.
                rank.stop()
            new = [self.volume.launch(instance, ranks=2) for instance in instances]
            self.volume.ranks[:] = new[0][0], new[1][1], new[0][1], new[1][0]
            self.volume.settle()
            got = [prompt for engine in new for prompt in {rank.chunks() for rank in engine}]
            self.assertEqual(got if want else sorted(got), want or ["12", "34"])
            self.volume.wipe()

    def test_an_engine_waits_for_the_one_that_it_replaces(self):
        for instance in "a", "b":
            old = self.volume.start("a")
            old.store("12")
            new = self.volume.start(instance)
            self.assertEqual(new.keeper.recovery, _keeper.WAITING)
            old.store("3")
            old.stop()
            self.volume.settle()
            self.assertEqual(new.chunks(), "123")
            self.volume.wipe()

    def test_it_waits_for_its_namesake_although_another_has_exited(self):
        a, b = self.volume.start("a"), self.volume.start("b")
        a.store("1"), b.store("2")
        b.stop()
        new = self.volume.start("a")
        a.stop()
        self.assertEqual((self.volume.start("b").chunks(), new.chunks()), ("2", "1"))

    def test_it_does_not_wait_if_its_namesake_had_other_weights(self):
        self.volume.leave("a", "1")
        self.volume.start("b", weights="new").store("2")
        self.assertEqual(self.volume.start("a", weights="new").keeper.recovery, "")

    def test_a_neighbor_leaves_a_restarting_engine_alone(self):
        a, b = self.volume.start("a"), self.volume.start("b")
        a.store("1")
        late = self.volume.start("late")
        self.volume.now += _keeper.WAIT_SECONDS
        self.volume.settle()
        other = self.volume.start("other", weights="new")
        a.stop()
        self.volume.settle()
        self.sweep_after(other, _leftovers.KEEP_SECONDS - 60)
        self.assertEqual([rank.chunks() for rank in (b, late, other, self.volume.start("a"))], ["", "", "", "1"])

    def test_directories_that_no_engine_adopts_are_deleted(self):
        kept, unidentified = self.volume.leave("a", "1"), self.volume.leave("b", "2", is_identified=False)
        rank = self.volume.start("c", weights="new")
        self.sweep_after(rank, 0)
        self.assertEqual((kept.exists(), unidentified.exists()), (True, False))
        os.utime(kept / _leftovers.MARK, (0, 0))
        _leftovers.sweep(rank.disk.path, is_starting=True)
        self.assertTrue(kept.exists())
        self.sweep_after(rank, 0)
        self.assertFalse(kept.exists())

    def test_a_starting_rank_spares_a_directory_that_became_overdue_while_the_machine_was_down(self):
        neighbor = self.volume.start("b", weights="other")
        self.volume.leave("a", "ab")
        self.sweep_after(neighbor, 0)
        [mark] = self.volume.root.glob(f"*/{_leftovers.MARK}")
        os.utime(mark, (0, mark.stat().st_mtime - 2 * _leftovers.KEEP_SECONDS))
        claim = _directories.Claim(neighbor.disk.path)
        with mock.patch.object(claim.is_released, "wait", side_effect=[False, True]):
            claim.sweep_others(needs_room=True)
        self.assertEqual(self.volume.start("a").chunks(), "ab")

    def test_another_users_directory_is_not_adopted(self):
        directory, lstat = self.volume.leave("a", "1"), os.lstat
        with mock.patch("os.lstat", lambda path: mock.Mock(st_uid=-1) if path == str(directory) else lstat(path)):
            self.assertEqual(self.volume.start("a").chunks(), "")

    def test_a_kill_during_an_adoption_loses_nothing(self):
        self.volume.leave("a", "abcdefgh")
        for instance in "bc":
            self.adopt_partly(instance).kill()
        self.assertEqual(self.volume.start("d").chunks(), "abcdefgh")
        self.assertEqual(len(os.listdir(self.volume.root)), 1)


class CommandsTest(VolumeTest):
    def test_a_delete_wins_and_counts_each_chunk_once(self):
        self.volume.leave("a", "abcdef", weights="new")
        self.volume.leave("a", "abcdef")
        rank = self.adopt_partly("a")
        self.assertEqual(rank.delete("abf?"), 3)
        self.volume.settle()
        self.assertEqual((rank.chunks(), len(self.volume.files())), ("cde", 6))

    def test_a_delete_also_wins_over_a_predecessor_that_is_still_running(self):
        old = self.volume.start("a")
        old.store("abc")
        new = self.volume.start("b")
        new.delete("b")
        old.stop()
        self.volume.settle()
        self.assertEqual(new.chunks(), "ac")

    def test_a_clear_wins(self):
        self.volume.leave("a", "abcdef")
        rank = self.adopt_partly("a")
        self.assertEqual(rank.clear(), 6)
        self.volume.settle()
        self.assertEqual((rank.chunks(), self.volume.files()), ("", []))

    def test_a_neighbors_clear_spares_pins_and_a_running_adoption(self):
        neighbor, rank = self.volume.start("b"), self.volume.start("a")
        rank.store("abcdefgh")
        rank.command("ab")
        rank.stop()
        self.assertEqual(neighbor.delete("abc"), 1)
        rank = self.adopt_partly("a")
        self.assertEqual(neighbor.clear(), 0)
        self.volume.settle()
        self.assertEqual((rank.chunks(), rank.pins()), ("defgh", {"ab": (2, None)}))


class PinsTest(VolumeTest):
    def leave_pins(self):
        rank = self.volume.start("a")
        rank.store("abcdef")
        for prompt, option in ("ab", ""), ("ac", ";ttl=1000"), ("d", ";ttl=100"), ("e", ""), ("e", ";unpin"):
            rank.command(prompt, option)
        expires = self.volume.now + 1000
        rank.stop()
        self.volume.now += 100
        return expires

    def test_pins_return_with_their_remaining_time(self):
        expires = self.leave_pins()
        for _ in range(2):
            rank = self.volume.start("a")
            self.assertEqual((rank.pins(), sorted(rank.chunks())), ({"ab": (2, None), "ac": (2, expires - self.volume.now)}, list("def")))
            rank.kill()
        rank = self.volume.start("a")
        self.volume.now = expires
        rank.step()
        self.assertEqual(list(rank.pins()), ["ab"])

    def test_pinned_chunks_return_even_to_a_full_disk(self):
        self.leave_pins()
        [rank] = self.volume.launch("a", chunks=6)
        rank.store("uvwxyz")
        self.volume.settle()
        self.assertEqual((set(rank.pins()), rank.chunks()), ({"ab", "ac"}, "xyz"))

    def test_a_pin_that_is_released_before_it_is_back_stays_away(self):
        for option, want in (";unpin", {"ac"}), (";unpin-all", set()):
            for instance, is_killed in ("b", False), ("a", True):
                self.leave_pins()
                [rank] = self.volume.launch(instance)
                rank.command("ab", option)
                if is_killed:
                    rank.kill()
                    [rank] = self.volume.launch(instance)
                self.volume.settle()
                self.assertEqual(set(rank.pins()), want)
                self.volume.wipe()

    def test_commands_cover_an_earlier_run_with_another_id_and_other_weights(self):
        self.leave_pins()
        rank = self.volume.start("b", weights="new")
        rank.command("ac", ";unpin")
        rank.delete("b")
        rank.stop()
        rank = self.volume.start("c")
        self.assertEqual((rank.pins(), sorted(rank.contents())), ({"ab": (1, None)}, list("acdef")))

    def test_the_pins_of_a_neighbor_that_restarts_more_slowly_stay(self):
        for name, end_pin in (("expiry", lambda rank: [rank.step() for _ in range(101)]), ("unpin", lambda rank: rank.command("ab", ";unpin")),
                              ("unpin-all", lambda rank: rank.command("", ";unpin-all")), ("clear", lambda rank: rank.clear())):
            for new_id in "a", "c":  # Under a new ID, it can tell the neighbor's directory from its own only once the neighbor runs.
                with self.subTest(name, new_id=new_id):
                    self.volume.wipe()
                    old = self.volume.start("a"), self.volume.start("b", weights="other")
                    for rank, option in zip(old, (";ttl=100", ""), strict=True):
                        rank.store("ab")
                        rank.command("ab", option)
                        rank.stop()
                    neighbors = self.volume.launch("b", weights="other", is_identified=False) if new_id == "c" else []
                    end_pin(rank := self.volume.start(new_id))
                    rank.step()
                    [neighbor] = neighbors or self.volume.launch("b", weights="other")
                    neighbor.identify()
                    self.volume.settle()
                    self.assertEqual(neighbor.pins(), {"ab": (2, None)})

    def test_an_engine_that_keeps_no_disk_disowns_its_earlier_runs(self):
        self.leave_pins()
        with mock.patch.dict(os.environ, KVCTRL_KEEP_DISK="0"):
            _disk.create_disk(lambda _: None, disk := mock.Mock(path=str(self.volume.root), max_cache_size=0, instance_id="a"))
        _directories._close(_directories.claim_of(disk)._lock)
        self.assertEqual(self.volume.start("a").contents(), {})

    def test_a_pin_that_arrives_before_the_earlier_one_is_back_shortens_nothing(self):
        # The earlier pin of "ab" has no TTL, and that of "ac" has 899 seconds left.
        for prompt, ttl, want in ("ab", 50, None), ("ab", 0.5, None), ("ac", 50, 899), ("ac", 0.5, 899), ("ac", 2000, 2000), ("ac", None, None):
            for is_killed in False, True:
                self.leave_pins()
                started = self.volume.now
                [rank] = self.volume.launch("a", is_identified=False)
                rank.store("a")
                rank.command(prompt, f";ttl={ttl}" if ttl else "")
                rank.step()  # The shortest pins expire here.
                rank.identify()
                if is_killed:
                    rank.step()
                    rank.kill()
                    [rank] = self.volume.launch("a")
                self.volume.settle()
                for _ in range(2):
                    tokens, left = rank.pins()[prompt]
                    self.assertEqual((tokens, left and left + self.volume.now - started), (2, want), (prompt, ttl, is_killed))
                    rank.stop()
                    rank = self.volume.start("a")
                self.volume.wipe()

    def test_an_unpin_makes_way_for_a_shorter_pin_before_the_earlier_one_is_back(self):
        self.leave_pins()
        [rank] = self.volume.launch("a")
        rank.store("ab")
        rank.command("ab", ";unpin")
        rank.command("ab", ";ttl=500")
        expires = self.volume.now + 500
        self.volume.settle()
        self.assertEqual(rank.pins()["ab"], (2, expires - self.volume.now))

    def test_a_pin_keeps_its_time(self):
        rank = self.volume.start("a")
        rank.store("ab")
        rank.command("ab")
        name, created = _pins.digest(list(b"ab")), time.time()
        for is_repeated in False, True, False:
            rank.stop()
            [rank] = self.volume.launch("a")
            if is_repeated:
                rank.store("ab")
                rank.command("ab")
            self.volume.settle()
            self.assertEqual(_pins.of(rank, DISK).get(name).created, created)

    def test_a_pin_that_cannot_be_saved_keeps_its_earlier_file_unless_it_was_released(self):
        for is_released, want in (False, {"a": (1, None)}), (True, {}):
            rank = self.volume.start("a")
            rank.store("a")
            rank.command("a")
            if is_released:
                _pins.end(rank.disk, _pins.digest(list(b"a")))  # as a move does, which saves nothing itself
            with mock.patch.object(_saved_pins, "write", side_effect=OSError(errno.EIO, "broken")), self.assertLogs(LOG, "WARNING"):
                rank.command("a", ";ttl=500")
            rank.stop()
            self.assertEqual(self.volume.start("a").pins(), want)
            self.volume.wipe()


class RoomTest(VolumeTest):
    def test_a_full_volume_is_a_full_cache(self):
        rank = self.volume.start("a")
        self.volume.capacity = 6
        rank.store("a")
        rank.command("a")
        with self.assertNoLogs(LOG, "WARNING"):
            rank.store("bcdefghijkl")
        self.assertEqual((rank.chunks(), list(rank.pins())), ("hijkl", ["a"]))
        self.assertEqual((rank.disk.current_cache_size, rank.disk.usage), (6 * CHUNK_BYTES, 6 * CHUNK_BYTES))

    def test_evictions_that_free_no_room_stop(self):
        rank = self.volume.start("a")
        rank.store("abcdefghijklmnop")
        rank.step()
        self.volume.capacity = 0
        with mock.patch.object(_journal.Journal, "write", side_effect=OSError(errno.ENOSPC, "full")), self.assertLogs(LOG, "WARNING"):
            rank.store("xyz")
            for _ in range(200):
                rank.step()
        self.assertEqual(rank.chunks(), "ghijklmnop")

    def test_a_write_that_loses_its_room_to_others_does_not_stop_the_next(self):
        rank = self.volume.start("a")
        rank.store("abcdefghijklmnop")
        self.volume.capacity = 0
        with self.assertLogs(LOG, "WARNING"):
            rank.store("x")
        self.volume.capacity = len(self.volume.files())
        rank.step()
        rank.store("y")
        self.assertEqual(rank.chunks(), "ijklmnopy")

    def test_only_new_chunks_are_worth_an_eviction_for_the_journal(self):
        for change, want in (lambda rank: rank.delete("d"), "abc"), (lambda rank: rank.store("e"), "e"):
            self.volume.wipe()
            rank = self.volume.start("a")
            rank.store("abcd")
            rank.step()
            change(rank)
            errors = [OSError(errno.ENOSPC, "full"), None]
            with mock.patch.object(_journal.Journal, "write", side_effect=errors), mock.patch.object(_keeper, "_logger"), \
                    mock.patch.object(_recorder, "RECORD_BYTES", 2 * CHUNK_BYTES):
                rank.step()
            self.assertEqual(rank.chunks(), want)

    def test_the_room_comes_from_what_matters_least(self):
        rank = self.volume.start("b", weights="new")
        old = self.volume.start("a")
        old.store("abcdef")
        old.command("a")
        old.stop()
        self.volume.leave("c", "xy", is_identified=False)
        self.volume.capacity = 8
        rank.store("1234")
        self.assertEqual((rank.chunks(), "".join(sorted(self.volume.start("a").contents()))), ("1234", "adef"))

    def test_a_volume_that_is_getting_full_does_not_grow(self):
        self.volume.leave("a", "abcdef")
        rank = self.volume.start("a", weights="new")
        for free, files in (50, 7), (10, 7):
            with mock.patch("shutil.disk_usage", return_value=mock.Mock(total=100, free=free)):
                rank.step()
                rank.store(chr(free + ord("A")))
            self.assertEqual(len(self.volume.files()), files)

    def test_writes_that_keep_failing_are_logged_once_and_reported(self):
        rank = self.volume.start("a")
        failures = _directories.claim_of(rank.disk).failed_writes
        self.volume.capacity = 0
        with self.assertLogs(LOG, "WARNING") as log:
            for chunk in "abc":
                rank.store(chunk)
                rank.step()
        self.assertEqual((len(log.output), rank.disk.current_cache_size, rank.disk.disk_worker.put_tasks), (1, 0, []))
        self.assertEqual(failures.report(),
                         {"failed_writes": 3, "write_error": "No space left on device", "first_failure_ms": 3000, "last_failure_ms": 1000})
        self.volume.capacity = 1
        rank.store("a")
        self.assertEqual(failures.report(), {})


if __name__ == "__main__":
    unittest.main()
