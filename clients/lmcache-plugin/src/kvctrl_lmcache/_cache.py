"""The bookkeeping of the CPU cache.

An entry is either a page of the memory pool or a compressed chunk, which lives on the heap. A page cannot be evicted or
reused while someone other than the cache holds a reference to it.
"""

import itertools
import logging
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from lmcache.v1.memory_management import BytesBufferMemoryObj

CPU, DISK = "LocalCPUBackend", "LocalDiskBackend"

# How long a command, and a request that loads from disk, wait for memory.
COMMAND_WAIT_SECONDS = 2.0
REQUEST_WAIT_SECONDS = 10.0
POLL_SECONDS = 0.02

_logger = logging.getLogger(__package__)
_deadline: ContextVar[float | None] = ContextVar("deadline", default=None)
_leaked: list[Any] = []


def is_compressed(entry: Any) -> bool:
    return isinstance(entry, BytesBufferMemoryObj)


def acquire(cpu: Any, key: Any) -> Any:
    """Returns a chunk's page with a new reference, or None if the chunk is missing or compressed."""
    with cpu.cpu_lock:
        page = cpu.hot_cache.get(key)
        if page is None or is_compressed(page):
            return None
        page.ref_count_up()
        return page


def acquire_prefix(cpu: Any, keys: Iterable[Any]) -> list[Any]:
    return prefix(acquire(cpu, key) for key in keys)


def prefix(entries: Iterable[Any]) -> list[Any]:
    """Returns the entries before the first None."""
    return list(itertools.takewhile(lambda entry: entry is not None, entries))


def release(pages: Iterable[Any]) -> None:
    for page in pages:
        if page is not None:
            page.ref_count_down()


def leak(pages: list[Any], reason: str) -> None:
    """Keeps pages out of the pool for good, because a transfer may still access them."""
    _leaked.extend(pages)  # Otherwise, their finalizers would free them.
    _logger.warning("kvctrl-lmcache: the memory of %d chunks stays reserved until the engine restarts: %s", len(pages), reason)


def evict_locked(cpu: Any, key: Any) -> None:
    """Removes an entry and its pins. The caller holds cpu_lock, so the event precedes that of a new store."""
    entry = cpu.hot_cache[key]
    while entry.is_pinned:
        entry.unpin()
    cpu.remove(key, force=False)
    cpu.cache_policy.update_on_force_evict(key)


@contextmanager
def waiting_at_most(seconds: float) -> Iterator[None]:
    """Makes allocations return None instead of waiting beyond a deadline. An enclosing deadline takes precedence."""
    token = _deadline.set(_deadline.get() or time.monotonic() + seconds)
    try:
        yield
    finally:
        _deadline.reset(token)


def allocate(original: Any, cpu: Any, shapes: Any, dtypes: Any, fmt: Any = None, eviction: bool = True, busy_loop: bool = True) -> Any:
    deadline = _deadline.get()
    if deadline is None or not busy_loop:
        return original(cpu, shapes, dtypes, fmt, eviction, busy_loop)
    while (page := original(cpu, shapes, dtypes, fmt, eviction, False)) is None and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    return page


def load_from_disk(original: Any, disk: Any, keys: list[Any]) -> Any:
    """Misses the chunks that do not fit in memory. LMCache would block all inference, forever if pages have leaked."""
    with waiting_at_most(REQUEST_WAIT_SECONDS):
        try:
            return original(disk, keys)
        except AssertionError:
            if len(keys) > 1:
                raise
            return [None]  # For a single chunk, LMCache asserts that the allocation succeeds.


def submit_put_task(original: Any, cpu: Any, key: Any, *args: Any, **kwargs: Any) -> Any:
    """Replaces a compressed chunk. LMCache would keep it, and every later request would miss."""
    with cpu.cpu_lock:
        if is_compressed(cpu.hot_cache.get(key)):
            evict_locked(cpu, key)
    return original(cpu, key, *args, **kwargs)


def touch_cache(original: Any, cpu: Any) -> None:
    """Skips chunks that were removed after a peer read them. LMCache would fail this lookup and all later ones."""
    try:
        original(cpu)
    except KeyError:
        with cpu.cpu_lock:
            cpu.keys_in_request = [key for key in cpu.keys_in_request if key in cpu.hot_cache]  # for the next lookup


async def batched_async_contains(original: Any, cpu: Any, lookup_id: str, keys: list[Any], pin: bool = False) -> Any:
    with cpu.cpu_lock:
        keys = list(itertools.takewhile(lambda key: not is_compressed(cpu.hot_cache.get(key)), keys))
    return await original(cpu, lookup_id, keys, pin)


async def batched_get_non_blocking(original: Any, cpu: Any, lookup_id: str, keys: list[Any], transfer_spec: Any = None) -> Any:
    """Treats a chunk that was compressed after its lookup as LMCache treats a deleted one."""
    entries = await original(cpu, lookup_id, keys, transfer_spec)
    if any(map(is_compressed, entries)):
        release(entries)
        raise KeyError("a chunk was compressed after its lookup")
    return entries
