"""What lookups have promised to requests that have yet to load it."""

import threading
from collections import OrderedDict
from collections.abc import Callable

from .._lmcache import CPU, Entry, Key
from . import _cpu
from ._eviction_holds import Hold

REMEMBERED_REQUESTS = 4096  # far more than end while one lookup is under way


class Promise:
    """The chunks of one request. The lookup's thread adds them, and the model's thread loads and releases them."""

    def __init__(self) -> None:
        self.locations: dict[Key, str] = {}
        self._holds: dict[tuple[str, Key], Hold] = {}
        self._is_closed = False
        self._lock = threading.Lock()

    def hold(self, location: str, key: Key, take: Callable[[], Hold | None]) -> bool:
        """Reports whether the request now holds the chunk. Its lookup may be repeated."""
        with self._lock:
            if (location, key) not in self._holds and not self._is_closed and (hold := take()):
                self._holds[location, key] = hold
            return (location, key) in self._holds

    def acquire_page(self, key: Key) -> Entry | None:
        """Returns a held page with a new reference."""
        with self._lock:
            hold = self._holds.get((CPU, key))
            if hold is None or hold.page is None:
                return None
            hold.page.ref_count_up()
            return hold.page

    def lossy_keys(self) -> set[Key]:
        with self._lock:
            return {key for (_, key), hold in self._holds.items() if _cpu.is_lossy(hold.page)}

    def release_pages(self) -> None:
        with self._lock:
            for name in [name for name in self._holds if name[0] == CPU]:
                self._holds.pop(name).release()

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            while self._holds:
                self._holds.popitem()[1].release()


class Promises:
    """The promises of one engine, by request ID."""

    def __init__(self) -> None:
        self._open: dict[str, Promise] = {}
        self._finished: OrderedDict[str, None] = OrderedDict()
        self._lock = threading.Lock()

    def open(self, request: str) -> Promise | None:
        """Returns None if the request has ended, as it can after its lookup has timed out. The promise would never be closed."""
        with self._lock:
            return None if request in self._finished else self._open.setdefault(request, Promise())

    def get(self, request: str) -> Promise | None:
        return self._open.get(request)

    def close(self, request: str) -> None:
        with self._lock:
            promise = self._open.pop(request, None)
        if promise:
            promise.close()

    def requests(self) -> list[str]:
        with self._lock:
            return list(self._open)

    def finish(self, request: str) -> None:
        with self._lock:
            self._finished[request] = None
            if len(self._finished) > REMEMBERED_REQUESTS:
                self._finished.popitem(last=False)
        self.close(request)
