"""The bookkeeping of the disk, whose files can vanish or be cut short."""

import os
from collections.abc import Callable, Iterable, Sized

from . import _cache, _pins
from ._lmcache import DiskBackend, Entry, Key


class _Truncated(OSError):
    pass


def evict(disk: DiskBackend, keys: Iterable[Key]) -> None:
    """Removes chunks, except those that are held."""
    with disk.disk_lock:
        for key in keys:
            if key in disk.dict and not disk.dict[key].is_pinned:
                _evict_locked(disk, key)


def _evict_locked(disk: DiskBackend, key: Key) -> None:
    disk.current_cache_size -= disk.dict[key].size  # LMCache does this only for its own evictions.
    disk.cache_policy.update_on_force_evict(key)
    disk.remove(key, force=False)


def batched_get_blocking(original: Callable[..., list[Entry | None]], disk: DiskBackend, keys: list[Key]) -> list[Entry | None]:
    """Loads as many chunks as fit in memory, and misses the rest."""
    with _cache.waiting_at_most(_cache.REQUEST_WAIT_SECONDS, for_one_page=True):
        # For a single chunk, LMCache takes a path that handles no error. A second key, which misses, avoids that.
        return original(disk, [*keys, None])[:-1]


def read_file(original: Callable[..., None], disk: DiskBackend, key: Key, buffer: Sized, path: str) -> None:
    """Fails unless the whole chunk was read. LMCache would leave the previous contents of the page in place of the rest."""
    try:
        if os.path.getsize(path) < len(buffer):
            raise _Truncated(f"{path} is truncated")
        original(disk, key, buffer, path)
    except (FileNotFoundError, _Truncated):
        _pins.cut(disk, [key])
        with disk.disk_lock:
            if key in disk.dict:
                _evict_locked(disk, key)
        raise


def remove(eviction: object, original: Callable[..., bool], disk: DiskBackend, key: Key, force: bool = True) -> bool:
    """Finishes the removal of a chunk whose file is already gone."""
    try:
        return original(disk, key, force)
    except FileNotFoundError:
        if force:
            with disk.disk_lock:
                disk.cache_policy.update_on_force_evict(key)
        if disk.batched_msg_sender is not None:
            disk.batched_msg_sender.add_kv_op(eviction, key.chunk_hash)
        return True


def touch_cache(original: Callable[..., None], disk: DiskBackend) -> None:
    """Skips chunks that were lost after their lookup."""
    try:
        original(disk)
    except KeyError:
        with disk.disk_lock:
            disk.keys_in_request = [key for key in disk.keys_in_request if key in disk.dict]  # for the next lookup
