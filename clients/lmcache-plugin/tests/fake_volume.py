"""Engines that share a real directory, with a stand-in for LMCache's disk. No thread runs by itself, and the clock is virtual.

A prompt is a string, with a token and a chunk for each character.
"""

import asyncio
import dataclasses
import enum
import errno
import itertools
import json
import os
import queue
import shutil
import sys
import tempfile
import threading
import unittest
from collections import OrderedDict
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from fakes import Memory
from kvctrl_lmcache._cache import _clearing, _directories, _disk, _emptying, _eviction_order, _lookups, _pins, _trash
from kvctrl_lmcache._lmcache import CPU, DISK
from kvctrl_lmcache._restarts import _adoption, _durable, _journal, _keeper
from kvctrl_lmcache._sharing import _labels, _weights

CHUNK_BYTES = 64
Format = enum.Enum("Format", "KV")
TORCH = SimpleNamespace(Size=tuple, uint8=SimpleNamespace(itemsize=1))
FORMAT = SimpleNamespace(name="KV", token_dim=lambda: 0)


@dataclasses.dataclass(unsafe_hash=True)
class Key:
    model_name: str
    world_size: int
    worker_id: int
    chunk_hash: int
    request_configs: dict | None = dataclasses.field(default=None, compare=False)
    dtype, tags = "uint8", None

    def to_string(self):
        return f"{self.model_name}@{self.world_size}@{self.worker_id}@{self.chunk_hash:x}@uint8"


@dataclasses.dataclass(eq=False)
class File:
    path: str
    size: int
    pins: int = 0
    shape, dtype, fmt, cached_positions = (1, CHUNK_BYTES), "torch.uint8", FORMAT, None
    is_pinned = property(lambda self: self.pins > 0)

    def pin(self):
        self.pins += 1

    def unpin(self):
        self.pins -= 1


class LRU:
    def update_on_hit(self, key, chunks):
        chunks.move_to_end(key)

    def get_evict_candidates(self, chunks: OrderedDict, count):
        return [key for key, file in chunks.items() if not file.is_pinned][:count]

    update_on_put = update_on_force_evict = staticmethod(lambda _: None)


class Disk:
    def __init__(self, volume, chunks):
        self.volume, self.path, self.disk_lock = volume, str(volume.root), threading.Lock()
        self.cache_policy = _eviction_order.Policy(LRU())
        self.dict = self.cache_policy.init_mutable_mapping()
        tasks = []
        self.disk_worker = SimpleNamespace(put_tasks=tasks, insert_put_task=tasks.append, remove_put_task=tasks.remove)
        self.exists_in_put_tasks = tasks.__contains__
        self.current_cache_size, self.usage, self.max_cache_size, self.batched_msg_sender = 0, 0, chunks * CHUNK_BYTES, None

    def _key_to_path(self, key):
        return os.path.join(self.path, key.to_string() + ".pt")

    def insert_key(self, key, size, *_):
        with self.disk_lock:
            self.dict[key] = File(self._key_to_path(key), size)

    def remove(self, key, force):
        self.usage -= self.dict.pop(key).size

    def submit_put_task(self, key, page):
        if key in self.dict:
            return self.cache_policy.update_on_hit(key, self.dict)
        self.disk_worker.insert_put_task(key)
        self.current_cache_size += CHUNK_BYTES
        _disk.async_save_bytes_to_disk(Disk.save, self, key, page)

    def save(self, key, page):
        self.usage += CHUNK_BYTES
        if len(self.volume.files()) >= self.volume.capacity:
            raise OSError(errno.ENOSPC, "No space left on device")
        Path(self._key_to_path(key)).write_bytes(page.byte_array)
        self.volume.unsynced.add(page.byte_array)
        self.insert_key(key, CHUNK_BYTES)
        self.disk_worker.remove_put_task(key)


class Rank:
    """It is also its engine, as the plugin sees that."""

    use_layerwise = False

    def __init__(self, volume, instance, run, weights, rank, ranks, chunks, is_identified):
        self.volume, self.weights, self.first_weights, self.disk, self.origin = volume, weights, weights, Disk(volume, chunks), Future()
        self.config = SimpleNamespace(lmcache_instance_id=instance, chunk_size=1)
        self.metadata = SimpleNamespace(model_name="model", kv_shape=(1,), worker_id=rank, world_size=ranks, engine_id=run)
        memory = Memory("")
        memory.get_keys = list
        self.storage_manager = SimpleNamespace(storage_backends={CPU: memory, DISK: self.disk}, local_cpu_backend=memory)
        self.token_database, self.lmcache_worker = self, SimpleNamespace(loop=volume.loop)
        _disk.create_disk(lambda _: None, self.disk)
        _emptying.weights(self).identity = self._identity()
        _keeper.start(self, run, self._identity(), self.origin)
        self.keeper = _keeper.of(self)
        if is_identified:
            self.identify()

    def identify(self):
        if not self.origin.done():
            self.origin.set_result(self.first_weights)

    def is_healthy(self):
        return True

    def process_tokens(self, tokens):
        return [(i, i + 1, self._make_key_by_hash(token)) for i, token in enumerate(tokens)]

    def _make_key_by_hash(self, chunk, parameters=None):
        _labels.restore(key := Key("model", self.metadata.world_size, self.metadata.worker_id, chunk, parameters))
        return key

    def _identity(self):
        return _weights.Identity("settings", self.weights)

    def store(self, prompt, adapter=None):
        for chunk in prompt:
            contents = f"<{self.weights} {self.metadata.worker_id} {chunk} {next(self.volume.serials)}".ljust(CHUNK_BYTES - 1, ".") + ">"
            page = SimpleNamespace(byte_array=contents.encode(), get_physical_size=lambda: CHUNK_BYTES, ref_count_down=lambda: None)
            key = self._make_key_by_hash(ord(chunk), adapter and {_labels.NAME: "sql", _labels.FILES: adapter})
            _disk.make_room(Disk.submit_put_task, self.disk, key, page)

    def contents(self):
        return {chr(key.chunk_hash): Path(file.path).read_bytes() for key, file in self.disk.dict.items()}

    def chunks(self):
        """Returns the chunks that are not pinned, the next to be evicted first."""
        return "".join(chr(key.chunk_hash) for key in self.disk.dict.unpinned)

    def command(self, prompt, option=""):
        response = _pins.run(self, list(map(ord, prompt)), DISK + option, prompt)
        self.keeper.save_pins()
        return response

    def pins(self):
        return {pin["id"]: (pin["tokens"], pin["ttl"]) for pin in json.loads(_pins.run(self, [], f"{DISK};list=", "").kvctrl_pins)["pins"]}

    def delete(self, prompt):
        return self.volume.loop.run_until_complete(_clearing.clear_prompt(self, list(map(ord, prompt)), DISK, 3600))

    def clear(self):
        return self.volume.loop.run_until_complete(_clearing.clear_disk(self, 3600))

    def load_weights(self, weights):
        self.weights = weights
        return self._empty(self._identity())

    def load_adapter(self, files):
        if not (weights := _emptying.weights(self)).add_adapter("sql", files):
            self._empty(weights.identity.with_adapter("sql", files), lambda key: _labels.has_other_files("sql", files, key))

    def _empty(self, *arguments):
        with mock.patch.object(self, "lmcache_worker", None), mock.patch.object(_lookups, "release_all"):
            return _emptying.empty(self, *arguments)

    def step(self):
        self.volume.now += 1
        self.keeper.step()
        self.volume.loop.run_until_complete(asyncio.sleep(0))

    def kill(self):
        _keeper._keepers.pop(self.disk)
        _directories._close(_directories.claim_of(self.disk)._lock)
        _trash._doomed -= {path for path in _trash._doomed if path.startswith(self.disk.path)}
        self.volume.ranks.remove(self)

    def stop(self):
        self.step()
        self.kill()


class Volume:
    def __init__(self, test: unittest.TestCase):
        self.root = Path(test.enterContext(tempfile.TemporaryDirectory()))
        self.now, self.capacity = 0.0, sys.maxsize
        self.ranks, self.serials, self.unsynced = [], itertools.count(), set()
        self.loop = asyncio.new_event_loop()
        test.addCleanup(self.loop.close)
        test.addCleanup(lambda: [rank.kill() for rank in list(self.ranks)])
        for patch in (mock.patch("time.monotonic", lambda: self.now), mock.patch("time.time", lambda: 2e9 + self.now),
                      mock.patch("os.fsync", self._sync), mock.patch.dict("sys.modules", torch=TORCH),
                      mock.patch.object(_journal, "_upstream", SimpleNamespace(get=lambda _: Format)),
                      mock.patch.object(_directories, "threading", SimpleNamespace(Thread=mock.Mock(), Event=threading.Event)),
                      mock.patch.object(_keeper.Keeper, "start", lambda _: None), mock.patch.object(_adoption, "BATCH_FILES", 2),
                      mock.patch.object(_durable, "SAMPLE_BYTES", 1),
                      mock.patch.multiple(_trash, _queue=queue.SimpleQueue(), _doomed=set(), _start=lambda: None)):
            test.enterContext(patch)

    def _sync(self, file):
        if (path := Path(os.readlink(f"/proc/self/fd/{file}"))).suffix == ".pt":
            self.unsynced.discard(path.read_bytes())

    def launch(self, instance, weights="old", ranks=1, chunks=100, is_identified=True):
        """Returns the ranks of a new engine, whose keepers have yet to run."""
        run = f"run-{next(self.serials)}"
        engine = [Rank(self, instance, run, weights, rank, ranks, chunks, is_identified) for rank in range(ranks)]
        self.ranks += engine
        return engine

    def start(self, instance, **options):
        [rank] = self.launch(instance, **options)
        self.settle()
        return rank

    def leave(self, instance, prompt, **options):
        """Runs an engine that stores a prompt, and returns its directory."""
        rank = self.start(instance, **options)
        rank.store(prompt)
        rank.stop()
        return Path(rank.disk.path)

    def settle(self):
        """Runs the keepers until none is adopting."""
        for _ in range(200):
            for rank in self.ranks:
                rank.step()
            if all(rank.keeper.recovery != _keeper.RECOVERING or not rank.origin.done() for rank in self.ranks):
                break
        while not _trash._queue.empty():
            _trash._delete(_trash._queue.get())

    def cut_power(self):
        """Damages the files that are not durable in a way that no fingerprint shows."""
        for rank in list(self.ranks):
            rank.kill()
        for path in self.files():
            if (contents := path.read_bytes()) in self.unsynced:
                overwrite(path, contents[:1] + bytes(8) + contents[9:])

    def wipe(self):
        for rank in list(self.ranks):
            rank.kill()
        for directory in self.root.iterdir():
            shutil.rmtree(directory)

    def files(self):
        return list(self.root.glob("*/*.pt"))


def overwrite(path, contents):
    status = path.stat()
    path.write_bytes(contents)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))
