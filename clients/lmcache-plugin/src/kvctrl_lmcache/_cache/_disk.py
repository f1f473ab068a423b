"""The bookkeeping of the disk, which can fail, and whose files can vanish or be cut short."""

import contextlib
import logging
import os
from collections.abc import Callable, Iterable, Sized

from .._lmcache import DiskBackend, Entry, Key
from . import _cpu, _directories, _pins, _trash

_logger = logging.getLogger(__package__)


def create_disk(original: Callable[..., None], disk: DiskBackend, *args: object, **kwargs: object) -> None:
    _directories.create_disk(_forget_all, original, disk, *args, **kwargs)


def _forget_all(disk: DiskBackend) -> None:
    """Turns chunks whose files are gone into misses. Otherwise, a request for each would fail."""
    with disk.disk_lock:
        keys = list(disk.dict)
    _pins.cut(disk, keys)
    discard(disk, keys)


def discard(disk: DiskBackend, keys: Iterable[Key]) -> None:
    """Removes chunks, except those that are held. It does not wait for the deletion of their files."""
    for key in keys:
        with disk.disk_lock:
            if key in disk.dict and not disk.dict[key].is_pinned:
                _trash.add(forget_locked(disk, key))


def forget_locked(disk: DiskBackend, key: Key) -> str:
    """Removes a chunk without any I/O, and returns the path of its file, which the caller must delete."""
    file = disk.dict[key]
    path, file.path = str(file.path), ""  # LMCache's own deletion then fails at once, and remove finishes its work.
    disk.current_cache_size -= file.size  # LMCache does this only for its own evictions.
    disk.remove(key, force=False)
    return path


def make_room(original: Callable[..., None], disk: DiskBackend, key: Key, memory_obj: Entry, *args: object, **kwargs: object) -> None:
    """Precedes a store. On a full disk, LMCache would add up the sizes of all chunks, and delete files, on the model's thread."""
    size = memory_obj.get_physical_size()
    with disk.disk_lock:
        is_new = key not in disk.dict and size <= disk.max_cache_size and not disk.exists_in_put_tasks(key)
        while is_new and disk.current_cache_size + size > disk.max_cache_size:
            if not (candidates := disk.cache_policy.get_evict_candidates(disk.dict, num_candidates=1)):
                return
            _trash.add(forget_locked(disk, candidates[0]))
    original(disk, key, memory_obj, *args, **kwargs)


def batched_get_blocking(original: Callable[..., list[Entry | None]], disk: DiskBackend, keys: list[Key]) -> list[Entry | None]:
    """Loads as many chunks as fit in memory, and misses the rest."""
    with _cpu.waiting_at_most(_cpu.REQUEST_WAIT_SECONDS, for_one_page=True):
        # For a single chunk, LMCache takes a path that handles no error. A second key, which misses, avoids that.
        return original(disk, [*keys, None])[:-1]


def read_file(original: Callable[..., None], disk: DiskBackend, key: Key, buffer: Sized, path: str) -> None:
    """Fails unless the whole chunk was read. LMCache would leave the previous contents of the page in place of the rest."""
    try:
        if os.path.getsize(path) < len(buffer):
            raise OSError(f"{path} is truncated")
        original(disk, key, buffer, path)
    except OSError:
        _pins.cut(disk, [key])
        with disk.disk_lock:
            if key in disk.dict:
                _trash.add(forget_locked(disk, key))
        raise


def async_save_bytes_to_disk(original: Callable[..., None], disk: DiskBackend, key: Key, memory_obj: Entry, **kwargs: object) -> None:
    """Gives up a write that fails. LMCache would keep its page, until the CPU cache has none left."""
    _trash.make_way(disk._key_to_path(key))
    try:
        original(disk, key, memory_obj, **kwargs)
    except OSError as error:
        _logger.warning("kvctrl-lmcache: a chunk was not written to disk: %s", error)
        with contextlib.suppress(OSError):
            os.remove(disk._key_to_path(key))
        with disk.disk_lock:
            disk.current_cache_size -= memory_obj.get_physical_size()
        memory_obj.ref_count_down()
        disk.disk_worker.remove_put_task(key)
        _directories.restore(disk)


def remove(eviction: object, original: Callable[..., bool], disk: DiskBackend, key: Key, force: bool = True) -> bool:
    """Finishes the removal of a chunk whose file is gone or inaccessible."""
    try:
        return original(disk, key, force)
    except OSError:
        if disk.batched_msg_sender is not None:
            disk.batched_msg_sender.add_kv_op(eviction, key.chunk_hash)
        return True
