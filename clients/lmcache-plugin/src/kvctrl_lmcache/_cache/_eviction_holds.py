"""Holds keep chunks from being evicted, for requests, transfers and the pin command.

LMCache's own pins go by key, so after a chunk has been replaced, one owner can end another's pin. Removals and the
timeout of 0.5.6 also end all of them at once. A hold refers to one copy of a chunk, and only its owner ends it.
"""

import threading
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from weakref import WeakKeyDictionary

from .._lmcache import CPUBackend, DiskBackend, Entry, Key
from . import _cpu


@dataclass(frozen=True, eq=False)
class Hold:
    key: Key
    copy: object  # the page or file
    size: int
    release: Callable[[], None]  # The owner calls it once, without a backend's lock.
    page: Entry | None = None


class Usage:
    """The bytes of the copies that are held. Each counts once, however many holds it has."""

    def __init__(self) -> None:
        self.bytes = 0
        self._holds: Counter[int] = Counter()
        self._lock = threading.Lock()

    def __contains__(self, copy: object) -> bool:
        return id(copy) in self._holds

    def add(self, copy: object, size: int) -> None:
        with self._lock:
            if not self._holds[id(copy)]:
                self.bytes += size
            self._holds[id(copy)] += 1

    def remove(self, copy: object, size: int) -> None:
        with self._lock:
            self._holds[id(copy)] -= 1
            if not self._holds[id(copy)]:
                self.bytes -= size
                del self._holds[id(copy)]


_memory_usage: WeakKeyDictionary[CPUBackend, Usage] = WeakKeyDictionary()


def hold_page(cpu: CPUBackend, key: Key, keep_a_page_free: bool = False) -> Hold | None:
    """Returns None if the chunk is missing or compressed, or if holds would then leave no page that must stay free."""
    page = _cpu.acquire(cpu, key)
    if page is None:
        return None
    usage, size = _memory_usage.setdefault(cpu, Usage()), page.get_physical_size()

    def release() -> None:
        usage.remove(page, size)
        page.ref_count_down()

    usage.add(page, size)
    if keep_a_page_free and usage.bytes + size > _cpu.capacity(cpu):
        release()
        return None
    return Hold(key, page, size, release, page)


def hold_for_transfer(cpu: CPUBackend, pages: list[Entry]) -> Callable[[], None]:
    """Takes over the caller's references, and returns the function that releases them.

    Until then, the pages count as held, so that requests do not take the last page that a load from disk could use.
    """
    usage, sizes = _memory_usage.setdefault(cpu, Usage()), [(page, page.get_physical_size()) for page in pages]
    for page, size in sizes:
        usage.add(page, size)

    def release() -> None:
        for page, size in sizes:
            usage.remove(page, size)
            page.ref_count_down()

    return release


def hold_file(disk: DiskBackend, key: Key) -> Hold | None:
    with disk.disk_lock:
        file = disk.dict.get(key)
        if file is None:
            return None
        file.pin()

    def release() -> None:
        with disk.disk_lock:
            file.unpin()

    return Hold(key, file, file.size, release)
