"""The bookkeeping of the disk, which can fail, and whose files can vanish or be cut short."""

import contextlib
import os
import time
from collections.abc import Callable, Iterable, Sized

from .._lmcache import DiskBackend, Entry, Key
from . import _cpu, _directories, _pins, _trash

# The pause after evictions that have freed no room. It begins short, because other writers may have taken the room, and grows until an
# eviction helps again, which it never does on a volume with snapshots.
FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS = 0.01, 30.0
WRITE_ATTEMPTS = 4  # on a full volume, where other writers can take the room that has been freed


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
        if is_new and not _evict_for_locked(disk, size):
            return
    original(disk, key, memory_obj, *args, **kwargs)


def _evict_for_locked(disk: DiskBackend, size: int) -> bool:
    """Reports whether a chunk of this size now fits within the limit."""
    while disk.current_cache_size + size > disk.max_cache_size:
        if not _evict_locked(disk):
            return False
    return True


def _evict_locked(disk: DiskBackend) -> str | None:
    """Evicts the next chunk, if any can be, and returns the path of its file."""
    if not (candidates := disk.cache_policy.get_evict_candidates(disk.dict, num_candidates=1)):
        return None
    _trash.add(path := forget_locked(disk, candidates[0]))
    return path


def adopt(disk: DiskBackend, key: Key, size: int, may_evict: bool, add_file: Callable[[], bool]) -> None:
    """Calls add_file if the chunk is new and fits. Meanwhile, stores and clears take the chunk for one that is being written."""
    with disk.disk_lock:
        if key in disk.dict or disk.exists_in_put_tasks(key):
            return
        if not (_evict_for_locked(disk, size) if may_evict else disk.current_cache_size + size <= disk.max_cache_size):
            return
        disk.disk_worker.insert_put_task(key)
        disk.current_cache_size += size
    is_added = False
    try:
        is_added = add_file()
    finally:
        with disk.disk_lock:
            if is_added:
                disk.usage += size
            else:
                disk.current_cache_size -= size
        disk.disk_worker.remove_put_task(key)


def with_room(disk: DiskBackend, size: int, write: Callable[[], None]) -> None:
    """Treats a full volume as a full cache. It frees twice the size, so that the next write does not have to fail first."""
    claim = _directories.claim_of(disk)
    for attempt in range(1, WRITE_ATTEMPTS + 1):
        try:
            write()
            if attempt > 1:
                claim.eviction_pause = 0.0
            return
        except OSError as error:
            if error.errno not in _directories.NO_ROOM or time.monotonic() < claim.evicts_again:
                raise
            if attempt == WRITE_ATTEMPTS:
                claim.eviction_pause = min(4 * claim.eviction_pause or FIRST_PAUSE_SECONDS, LONGEST_PAUSE_SECONDS)
                claim.evicts_again = time.monotonic() + claim.eviction_pause
                raise
            if not _free(disk, 2 * size):
                raise


def _free(disk: DiskBackend, size: int) -> bool:
    """Deletes the files of exited ranks, and then the rank's own. It reports whether there were any."""
    freed = _directories.claim_of(disk).room.free(size)
    while freed < size:
        with disk.disk_lock:
            before = disk.current_cache_size
            if not (path := _evict_locked(disk)):
                break
            freed += before - disk.current_cache_size
        _trash.make_way(path)
    return freed > 0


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
    claim, path, size = _directories.claim_of(disk), disk._key_to_path(key), memory_obj.get_physical_size()

    def write() -> None:
        try:
            original(disk, key, memory_obj, **kwargs)
        except OSError:
            disk.usage -= len(memory_obj.byte_array)
            with contextlib.suppress(OSError):
                os.remove(path)
            _directories.restore(disk)  # Its error says why the directory is missing.
            raise

    def give_up() -> None:
        with disk.disk_lock:
            disk.current_cache_size -= size
        memory_obj.ref_count_down()
        disk.disk_worker.remove_put_task(key)

    if claim.is_released.is_set():  # Another rank may be removing the directory.
        return give_up()
    _trash.make_way(path)
    if disk.current_cache_size + size <= disk.max_cache_size:
        claim.room.grow(size, disk.max_cache_size)
    try:
        with_room(disk, size, write)
    except OSError as error:
        claim.failed_writes.fail(error)
        return give_up()
    claim.failed_writes.succeed()


def remove(eviction: object, original: Callable[..., bool], disk: DiskBackend, key: Key, force: bool = True) -> bool:
    """Finishes the removal of a chunk whose file is gone or inaccessible."""
    try:
        return original(disk, key, force)
    except OSError:
        if disk.batched_msg_sender is not None:
            disk.batched_msg_sender.add_kv_op(eviction, key.chunk_hash)
        return True
