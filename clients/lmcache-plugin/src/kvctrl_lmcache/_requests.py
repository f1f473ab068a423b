"""Protects requests from commands.

A request pins its chunks in a lookup, loads them when it is scheduled, and then unpins them. If a command removes one
from the CPU cache in the meantime, the pin becomes a reservation: a reference to the page that only this request sees.
"""

import threading
import time
from collections import deque
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any

from . import _cache
from ._cache import CPU, DISK

# A request that is aborted while it waits never unpins. This is the default pin timeout of LMCache 0.5.6.
RESERVATION_SECONDS = 300.0


@dataclass
class _Reservation:
    expires: float
    pages: dict[Any, Any] = field(default_factory=dict)


# Locks are taken in this order, and before those of the backends.
_lookup_lock = threading.Lock()  # held from a lookup's first pin until LMCache has recorded all of them
_reservations_lock = threading.Lock()

_reservations: dict[tuple[Any, str], _Reservation] = {}  # by engine and request ID
_loading: ContextVar[Any] = ContextVar("loading", default=None)  # the engine and ID of the request that is being loaded
_failed_loads: deque[str] = deque(maxlen=4096)  # request IDs; far more than an engine runs at once


def remove_from_memory(engine: Any, keys: list[Any]) -> None:
    """Removes chunks from the CPU cache, and reserves their pages for the requests that have pinned them."""
    cpu = engine.storage_manager.local_cpu_backend
    with _lookup_lock, _reservations_lock, cpu.cpu_lock:
        entries = {key: cpu.hot_cache[key] for key in keys if key in cpu.hot_cache}
        pinned = {key for key, entry in entries.items() if entry.is_pinned and not _cache.is_compressed(entry)}
        for request, pins in engine.lookup_pins.copy().items():
            if needed := pinned.intersection(pins.get(CPU, ())):
                reservation = _reservations.setdefault((engine, request), _Reservation(time.monotonic() + RESERVATION_SECONDS))
                for key in needed - reservation.pages.keys():
                    entries[key].ref_count_up()
                    reservation.pages[key] = entries[key]
                # LMCache unpins by key, which could end another request's pin on a new copy of the chunk.
                pins[CPU] = [key for key in pins[CPU] if key not in needed]
        for key in entries:
            _cache.evict_locked(cpu, key)


def remove_from_disk(engine: Any, keys: list[Any]) -> None:
    """Removes chunks from the disk, except those that requests have pinned."""
    disk = engine.storage_manager.storage_backends[DISK]
    with _lookup_lock, disk.disk_lock:
        needed = {key for pins in engine.lookup_pins.copy().values() for key in pins.get(DISK, ())}
        for key in keys:
            if key in disk.dict and key not in needed:
                disk.current_cache_size -= disk.dict[key].size  # LMCache does this only for its own evictions.
                disk.cache_policy.update_on_force_evict(key)
                disk.remove(key, force=False)


def lookup(original: Any, engine: Any, *args: Any, **kwargs: Any) -> Any:
    with _lookup_lock:
        tokens = original(engine, *args, **kwargs)
        is_command = engine.lmcache_worker is not None and threading.current_thread() is engine.lmcache_worker.thread
        if is_command and kwargs.get("search_range") in ([CPU], [DISK]):
            # The pin command's pins stay, but must not look like a request's, because nobody will load or unpin them.
            engine.lookup_pins.pop(kwargs.get("lookup_id"), None)
        return tokens


def retrieve(original: Any, engine: Any, tokens: Any, mask: Any = None, **kwargs: Any) -> Any:
    request = kwargs.get("req_id")
    token = _loading.set((engine, request))
    try:
        loaded = original(engine, tokens, mask, **kwargs)
    finally:
        _loading.reset(token)
    if request is not None and loaded.sum() < (len(tokens) if mask is None else mask.sum()):
        _failed_loads.append(request)
    return loaded


def store(original: Any, engine: Any, *args: Any, **kwargs: Any) -> None:
    """Stores nothing for a request whose load failed. vLLM notices only after it has computed chunks from invalid memory."""
    if kwargs.get("req_id") not in _failed_loads:
        original(engine, *args, **kwargs)


def lookup_unpin(original: Any, engine: Any, lookup_id: str) -> None:
    original(engine, lookup_id)
    with _reservations_lock:
        for owner, reservation in list(_reservations.items()):
            if owner == (engine, lookup_id) or reservation.expires < time.monotonic():
                _cache.release(_reservations.pop(owner).pages.values())


def contains(original: Any, cpu: Any, key: Any, pin: bool = False) -> bool:
    if not _cache.is_compressed(cpu.hot_cache.get(key)) and original(cpu, key, pin):
        return True
    with _reservations_lock:
        return _reserved_page(key) is not None


def get_blocking(original: Any, cpu: Any, key: Any) -> Any:
    page = original(cpu, key)
    if page is not None and not _cache.is_compressed(page):
        return page
    with _reservations_lock:
        if (page := _reserved_page(key)) is not None:
            page.ref_count_up()
        return page


def _reserved_page(key: Any) -> Any:
    reservation = _reservations.get(_loading.get())
    return reservation.pages.get(key) if reservation else None
