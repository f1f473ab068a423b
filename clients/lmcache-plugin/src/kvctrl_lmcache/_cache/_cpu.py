"""The bookkeeping of the CPU cache.

An entry is either a page of the memory pool or a compressed chunk, which lives on the heap. A page cannot be evicted or
reused while someone other than the cache holds a reference to it.
"""

import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from .._lmcache import CPUBackend, Entry, Key

T = TypeVar("T")

# How long a command, and a request that loads from disk, wait for memory.
COMMAND_WAIT_SECONDS = 2.0
REQUEST_WAIT_SECONDS = 10.0
POLL_SECONDS = 0.02


@dataclass
class _Wait:
    deadline: float
    for_one_page: bool
    has_failed: bool = False


_logger = logging.getLogger(__package__)
_wait: ContextVar[_Wait | None] = ContextVar("wait", default=None)
_leaked: list[Entry] = []


def is_compressed(entry: Entry | None) -> bool:
    return entry is not None and entry.get_dtype() is None


def is_lossy(page: Entry | None) -> bool:
    """Reports whether a page holds a decompressed chunk. See _lossy.py."""
    return getattr(page, "kvctrl_is_lossy", False)


def set_lossy(page: Entry, value: bool) -> None:
    """Call it before the page enters the cache."""
    page.kvctrl_is_lossy = value


def capacity(cpu: CPUBackend) -> int:
    """Returns the size of the memory pool in bytes."""
    allocator = cpu.memory_allocator
    return allocator.cpu_allocator.buffer_size if hasattr(allocator, "cpu_allocator") else allocator.size


def count_room(cpu: CPUBackend, limit: int) -> int:
    """Counts the free and evictable pages, up to a limit. It needs the paged memory pool of P2P."""
    with cpu.cpu_lock:
        free = min(len(cpu.memory_allocator.cpu_allocator.free_blocks), limit)
        evictable = (entry for entry in cpu.hot_cache.unpinned.values() if entry.can_evict and not is_compressed(entry))
        return free + len(list(itertools.islice(evictable, limit - free)))


def spare_room(cpu: CPUBackend, wanted: int) -> int:
    """Returns how many pages a read from a peer may tie up on either side. The other half remains for stores and loads from disk."""
    return count_room(cpu, 2 * wanted) // 2


def count_prefix(cpu: CPUBackend, keys: Iterable[Key]) -> int:
    """Counts the chunks before the first that is missing or compressed."""
    with cpu.cpu_lock:
        return sum(1 for _ in itertools.takewhile(lambda key: key in cpu.hot_cache and not is_compressed(cpu.hot_cache[key]), keys))


def acquire(cpu: CPUBackend, key: Key) -> Entry | None:
    """Returns a chunk's page with a new reference, or None if the chunk is missing or compressed."""
    with cpu.cpu_lock:
        page = cpu.hot_cache.get(key)
        if page is None or is_compressed(page):
            return None
        page.ref_count_up()
        return page


def acquire_prefix(cpu: CPUBackend, keys: Iterable[Key]) -> list[Entry]:
    return prefix(acquire(cpu, key) for key in keys)


def acquire_exact_prefix(cpu: CPUBackend, keys: Iterable[Key]) -> list[Entry]:
    """Is like acquire_prefix, but ends before a lossy chunk."""
    pages = acquire_prefix(cpu, keys)
    exact = list(itertools.takewhile(lambda page: not is_lossy(page), pages))
    release(pages[len(exact):])
    return exact


def prefix(items: Iterable[T | None]) -> list[T]:
    """Returns the items before the first None."""
    found = []
    for item in items:
        if item is None:
            break
        found.append(item)
    return found


def release(pages: Iterable[Entry | None]) -> None:
    for page in pages:
        if page is not None:
            page.ref_count_down()


def leak(pages: list[Entry], reason: str) -> None:
    """Keeps pages out of the pool for good, because a transfer may still access them."""
    _leaked.extend(pages)  # Otherwise, their finalizers would free them.
    _logger.warning("kvctrl-lmcache: the memory of %d chunks stays reserved until the engine restarts: %s", len(pages), reason)


def evict(cpu: CPUBackend, keys: Iterable[Key]) -> None:
    """Removes chunks from the cache. Requests that hold their pages can still load them."""
    evict_if(cpu, keys, lambda _: True)


def evict_if(cpu: CPUBackend, keys: Iterable[Key], may_evict: Callable[[Entry], bool]) -> list[Key]:
    """Is like evict, for the chunks that meet a condition. It returns their keys."""
    evicted = []
    with cpu.cpu_lock:
        for key in keys:
            if key in cpu.hot_cache and may_evict(cpu.hot_cache[key]):
                _evict_locked(cpu, key)
                evicted.append(key)
    return evicted


def _evict_locked(cpu: CPUBackend, key: Key) -> None:
    """The caller holds cpu_lock, so the event precedes that of a new store."""
    entry = cpu.hot_cache[key]
    while entry.is_pinned:
        entry.unpin()
    cpu.remove(key, force=False)


@contextmanager
def waiting_at_most(seconds: float, for_one_page: bool = False) -> Iterator[None]:
    """Makes allocations fail instead of waiting beyond a deadline, or beyond the first page. An enclosing limit takes precedence."""
    token = _wait.set(_wait.get() or _Wait(time.monotonic() + seconds, for_one_page))
    try:
        yield
    finally:
        _wait.reset(token)


def allocate(original: Callable[..., Entry | None], cpu: CPUBackend, shapes: object, dtypes: object, fmt: object = None,
             eviction: bool = True, busy_loop: bool = True) -> Entry | None:
    page = _allocate_in_time(partial(original, cpu, shapes, dtypes, fmt, eviction), busy_loop)
    if page is not None:
        set_lossy(page, False)  # The pool reuses its objects.
    return page


def _allocate_in_time(attempt: Callable[[bool], Entry | None], busy_loop: bool) -> Entry | None:
    wait = _wait.get()
    if wait is None or not busy_loop:
        return attempt(busy_loop)
    if wait.has_failed:
        return None  # The chunks after a missing one are useless.
    while (page := attempt(False)) is None and time.monotonic() < wait.deadline:
        time.sleep(POLL_SECONDS)
    wait.has_failed = page is None
    if wait.for_one_page:
        wait.deadline = 0
    return page


def submit_put_task(original: Callable[..., object], cpu: CPUBackend, key: Key, *args: object, **kwargs: object) -> object:
    """Replaces a compressed chunk. LMCache would keep it, and every later request would miss."""
    with cpu.cpu_lock:
        if is_compressed(cpu.hot_cache.get(key)):
            _evict_locked(cpu, key)
    return original(cpu, key, *args, **kwargs)


async def batched_async_contains(original: Callable[..., Awaitable[int]], cpu: CPUBackend, lookup_id: str, keys: list[Key], pin: bool = False) -> int:
    with cpu.cpu_lock:
        keys = list(itertools.takewhile(lambda key: not is_compressed(cpu.hot_cache.get(key)), keys))
    return await original(cpu, lookup_id, keys, pin)


async def batched_get_non_blocking(original: Callable[..., Awaitable[list[Entry]]], cpu: CPUBackend, lookup_id: str, keys: list[Key],
                                   transfer_spec: object = None) -> list[Entry]:
    """Treats a chunk that was compressed after its lookup as LMCache treats a deleted one."""
    entries = await original(cpu, lookup_id, keys, transfer_spec)
    if any(map(is_compressed, entries)):
        release(entries)
        raise KeyError("a chunk was compressed after its lookup")
    return entries
