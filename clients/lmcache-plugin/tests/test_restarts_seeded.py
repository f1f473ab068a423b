"""Runs random stores, deletes, pins, crashes and restarts on one volume. SEEDS=N tries more seeds, and SEED=N repeats one."""

import contextlib
import logging
import os
import random
import unittest
from pathlib import Path
from unittest import mock

from fake_volume import CHUNK_BYTES, Volume
from kvctrl_lmcache._restarts import _keeper, _leftovers, _owners, _saved_pins

STEPS = 100
CHUNKS = "abcdefghijkl"
PROMPTS = "ab", "abc", "abde", "f", "ghi", "jkl"


class Crash(BaseException):
    pass


class Run:
    """Every file that is written has contents of its own, by which the checks follow it from owner to owner."""

    def __init__(self, test, seed):
        self.test, self.volume, self.rng = test, Volume(test), random.Random(seed)
        self.volume.capacity = self.rng.choice((20, 1000))
        self.deleted = set()  # the contents of files
        self.barred = {}  # by rank: the chunks that it has deleted, with the first serial that it may hold of them
        self.released = {}  # by rank: the prompts whose pins it has released
        self.adopted = 0

    def run(self):
        actions = {self.start: 5, self.store: 14, self.step: 30, self.delete: 4, self.clear: 0.5, self.pin: 4, self.unpin: 2, self.stop: 2,
                   self.crash: 4, self.cut_power: 0.3, self.update: 0.5, self.sweep: 1, self.identify: 5, self.replace: 2}
        for _ in range(STEPS):
            [action] = self.rng.choices(list(actions), list(actions.values())) if self.volume.ranks else [self.start]
            action(self.rng.choice(self.volume.ranks or [None]))
            self.check()
        self.check_nothing_stays()

    def start(self, _):
        if len(self.volume.ranks) < 5:
            self.volume.launch(self.rng.choice("aabbcd"), self.rng.choice(("old", "old", "old", "new")), ranks=self.rng.choice((1, 1, 1, 2)),
                               chunks=self.rng.choice((6, 100)), is_identified=self.rng.random() < 0.7)

    def replace(self, old):
        """The new engine gets commands before and after the old one has exited."""
        new = self.volume.launch(self.rng.choice((old.config.lmcache_instance_id, "e")), old.first_weights, ranks=old.metadata.world_size)
        for turn in range(8):
            if turn == 3:
                self.stop(old)
            self.rng.choice((self.step, self.step, self.delete, self.unpin, self.store))(self.rng.choice(new))
            self.check()

    def identify(self, rank):
        rank.identify()

    def store(self, rank):
        rank.store(self.rng.choice(PROMPTS))

    def step(self, rank):
        for _ in range(self.rng.randint(1, 4)):
            rank.step()

    def delete(self, rank):
        prompt = self.rng.choice(PROMPTS)
        self.remove(rank, prompt, lambda: rank.delete(prompt))

    def clear(self, rank):
        self.remove(rank, CHUNKS, rank.clear)

    def remove(self, rank, chunks, command):
        """A command covers the rank's own chunks that are not pinned, and all that earlier runs of its engine have left."""
        chunks = set(chunks) - (set(rank.contents()) - set(rank.chunks()))
        directories = [each.path for each in _owners.survey(rank.disk.path)
                       if each.has_exited and each.owner.instance == rank.config.lmcache_instance_id]
        files = [*rank.contents().values(), *(path.read_bytes() for directory in directories for path in Path(directory).glob("*.pt"))]
        self.deleted.update(contents for contents in files if b"\0" not in contents and contents.decode().split()[2] in chunks)
        self.barred.setdefault(rank, {}).update(dict.fromkeys(chunks, next(self.volume.serials)))
        command()

    def pin(self, rank):
        prompt = self.rng.choice(PROMPTS)
        before = rank.pins()
        if rank.command(prompt, self.rng.choice(("", ";ttl=50", ";ttl=5"))).num_tokens:
            self.released.get(rank, set()).discard(prompt)
        after = rank.pins()
        for name, (tokens, ttl) in before.items():
            self.test.assertGreaterEqual(after[name][0], tokens, "a pin has shortened another")
            self.test.assertTrue(after[name][1] is None or ttl is not None and after[name][1] >= ttl, "a pin has shortened another")

    def unpin(self, rank):
        prompt = self.rng.choice(PROMPTS)
        rank.command(prompt, ";unpin")
        self.released.setdefault(rank, set()).add(prompt)
        saved = [_saved_pins.read(rank.disk.path, name) for name in _saved_pins.names(rank.disk.path)]
        self.test.assertNotIn(prompt, [pin.command_id for pin in saved if pin], "a crash would bring the pin back")

    def stop(self, rank):
        for each in self.engine_of(rank):
            each.stop()

    def crash(self, rank):
        """The process ends before a random one of its next changes to the volume."""
        countdown = iter(range(self.rng.randrange(8)))

        def or_crash(function):
            def call(*args, **kwargs):
                if next(countdown, None) is None:
                    raise Crash
                return function(*args, **kwargs)

            return call

        changes = {name: or_crash(getattr(os, name)) for name in ("rename", "replace", "remove", "fsync")}
        with contextlib.suppress(Crash), mock.patch.multiple(os, **changes):
            for _ in range(4):
                rank.step()
        for each in self.engine_of(rank):
            each.kill()

    def cut_power(self, _):
        self.volume.cut_power()
        for journal in self.volume.root.glob("*/journal"):
            os.truncate(journal, self.rng.randint(journal.stat().st_size // 2, journal.stat().st_size))

    def update(self, rank):
        self.test.assertIsNone(rank.load_weights(self.rng.choice(("old", "new"))))

    def sweep(self, rank):
        _leftovers.sweep(rank.disk.path)

    def engine_of(self, rank):
        return [each for each in self.volume.ranks if each.metadata.engine_id == rank.metadata.engine_id]

    def check(self):
        test, owned = self.test, set()
        for rank in self.volume.ranks:
            for chunk, contents in rank.contents().items():
                test.assertTrue(contents.startswith(f"<{rank.weights} {rank.metadata.worker_id} {chunk} ".encode()), f"a wrong chunk: {contents}")
                test.assertNotIn(contents, owned, "a chunk has two owners")
                test.assertNotIn(contents, self.deleted, "a deleted chunk is back")
                serial = int(contents.decode().split()[3].rstrip(".>"))
                test.assertGreaterEqual(serial, self.barred.get(rank, {}).get(chunk, 0), "a rank has adopted a chunk that it had deleted")
                owned.add(contents)
            test.assertEqual(rank.disk.current_cache_size, len(rank.disk.dict) * CHUNK_BYTES)
            test.assertLessEqual(rank.disk.current_cache_size, rank.disk.max_cache_size)
            test.assertFalse(self.released.get(rank, set()) & set(rank.pins()), "a released pin is back")
            self.adopted = max(self.adopted, rank.keeper.adoption.chunks)

    def check_nothing_stays(self):
        volume = self.volume
        volume.launch("last")
        for rank in volume.ranks:
            rank.identify()
        volume.settle()
        volume.now += _keeper.WAIT_SECONDS
        volume.settle()
        self.check()
        self.sweep(volume.ranks[0])
        for mark in volume.root.glob(f"*/{_leftovers.MARK}"):
            os.utime(mark, (0, 0))
        self.sweep(volume.ranks[0])
        self.test.assertCountEqual(map(str, volume.root.iterdir()), [rank.disk.path for rank in volume.ranks])
        self.test.assertCountEqual(map(str, volume.files()), [file.path for rank in volume.ranks for file in rank.disk.dict.values()])


class SeededTest(unittest.TestCase):
    def test_volume(self):
        seeds = [int(os.environ["SEED"])] if "SEED" in os.environ else range(int(os.environ.get("SEEDS", 20)))
        adoptions = 0
        for seed in seeds:
            with self.subTest(seed=seed):
                try:
                    self.enterContext(mock.patch.object(logging.getLogger("kvctrl_lmcache._cache"), "disabled", True))  # A full volume is normal.
                    self.enterContext(self.assertNoLogs("kvctrl_lmcache._restarts", "WARNING"))
                    (run := Run(self, seed)).run()
                    adoptions += run.adopted > 0
                finally:
                    self.doCleanups()
        self.assertGreaterEqual(adoptions, len(seeds) // 2, "too few runs have adopted anything")


if __name__ == "__main__":
    unittest.main()
