"""The pin command. kvctrl sends its options as a suffix of the location, which other engines take for an unknown one.

LocalCPUBackend             pins the prompt
LocalCPUBackend;ttl=90.5    pins it for at least that many seconds
LocalCPUBackend;unpin       releases its pin
LocalCPUBackend;unpin=NAME  releases the pin of the prompt with that digest
LocalCPUBackend;unpin-all   releases all pins of the cache, or of both caches if the location is empty
LocalCPUBackend;list=AFTER  lists the pins whose prompt digests sort after AFTER, one page at a time
"""

import hashlib
import json
import math
import threading
import time
from array import array
from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol, cast
from weakref import WeakKeyDictionary

from .._lmcache import CPU, DISK, CPUBackend, DiskBackend, Engine, Key, Tokens, Worker
from . import _cpu, _eviction_order
from ._eviction_holds import Hold, Usage, hold_file, hold_page

MAX_PINS = 10_000  # in one cache. Prompts that differ only after their last cached chunk take no more of its space.
PAGE_SIZE, MAX_COMMAND_ID = 1000, 150  # These keep a page below 1 MiB, which is the most that kvctrl reads.
UNPIN, UNPIN_ALL, LIST = "unpin", "unpin-all", "list="
ALL = "*"  # in place of a prompt's digest
FOREVER = -1  # in place of a TTL in a response


@dataclass(frozen=True)
class Response:
    """The fields of a pin command's response."""

    num_tokens: int = 0
    kvctrl_limited: bool = False  # A limit has cut the prefix short.
    kvctrl_longer_ttl_ms: int = 0  # what remains of the prompt's earlier pin, if that outlasts the command's TTL
    kvctrl_pins: str = ""  # a page of the list, in JSON


class Removal(int):
    """The result of a move or a compression, with what it has done about pins."""

    has_ended_pin = False
    pinned_tokens = 0  # the length of the prefix that it has left as it was, because other prompts' pins cover it


@dataclass(eq=False)
class _Pin:
    name: str  # its prompt's digest
    length: int  # of its whole prompt
    created: float  # a date
    command_id: str = ""  # of the command that has set its expiry
    expires: float = -math.inf  # by the loop's clock. It only grows, and is infinite for a pin without a TTL.
    chunks: list[tuple[int, Hold]] = field(default_factory=list)  # with the length of the prefix that each completes
    timer: TimerHandle | None = None

    @property
    def tokens(self) -> int:
        return self.chunks[-1][0] if self.chunks else 0


class Description(NamedTuple):
    command_id: str
    length: int
    created: float
    ttl: float | None  # what remains of it
    chunks: list[tuple[int, Key]]


class Observer(Protocol):
    """It is called under the lock of the pins."""

    def changed(self, name: str) -> None: ...

    def ended(self, name: str) -> None: ...

    def released(self, name: str) -> None:
        """A command has released the pin, whether or not it exists. The name can be ALL."""


class Pins:
    """The pinned prompts of one cache. Each holds a prefix of its own, so prompts that share chunks end independently.

    All who pin a prompt share its pin, so that lasts as long as the longest of them has asked.
    """

    def __init__(self, max_bytes: int, loop: AbstractEventLoop) -> None:
        """All methods but cut, get and restore must be called in the loop's thread."""
        self.observer: Observer | None = None
        self._max_bytes, self._loop = max_bytes, loop
        self._pins: dict[str, _Pin] = {}
        self._usage = Usage()
        self._by_chunk: dict[Key, set[_Pin]] = {}
        self.lock = threading.Lock()  # It is taken before those of the backends.

    def pin(self, prompt: Tokens, chunks: Iterable[tuple[int, Hold | None]], ttl: float | None, command_id: str = "") -> Response:
        """Makes or extends the prompt's pin, and returns the length of the pinned prefix. It reads chunks only as far as it pins them."""
        with self.lock:
            name = digest(prompt)
            pin = self._pins.get(name) or _Pin(name, len(prompt), time.time())
            is_outlasted = not self._prolong(pin, ttl, command_id[:MAX_COMMAND_ID])
            is_limited = self._cover(pin, enumerate(chunks))
            remaining = self._remaining(pin) if is_outlasted and pin.chunks else 0
            response = Response(pin.tokens, is_limited, FOREVER if remaining is None else round(1000 * remaining))
        self._start_timer(pin)
        return response

    def restore(self, name: str, earlier: Description, hold: Callable[[Key], Hold | None], is_wanted: Callable[[], bool]) -> bool:
        """Brings back an earlier run's pin, merges it with any newer one of its prompt, and reports whether the prompt is pinned."""
        with self.lock:
            if not is_wanted():
                return False
            pin = self._pins.get(name) or _Pin(name, earlier.length, earlier.created)
            pin.created = min(pin.created, earlier.created)
            self._prolong(pin, earlier.ttl, earlier.command_id)
            held = len(pin.chunks)
            self._cover(pin, enumerate(((length, hold(key)) for length, key in earlier.chunks[held:]), held))
        self._loop.call_soon_threadsafe(self._start_timer, pin)
        return bool(pin.chunks)

    def get(self, name: str) -> Description | None:
        with self.lock:
            if (pin := self._pins.get(name)) is None:
                return None
            return Description(pin.command_id, pin.length, pin.created, self._remaining(pin), [(end, hold.key) for end, hold in pin.chunks])

    def unpin(self, prompt: Tokens) -> int:
        """Returns the length of the prefix that was pinned."""
        return self.end(digest(prompt))

    def unpin_all(self) -> int:
        """Returns the total length of the prefixes that were pinned."""
        with self.lock:
            if self.observer:
                self.observer.released(ALL)
            return sum(self._remove(name) for name in list(self._pins))

    def page(self, after: str) -> dict[str, object]:
        """Describes the next pins in the order of their digests. A pin that ends between two pages shifts no other."""
        with self.lock:
            names = sorted(name for name in self._pins if name > after)
            return {"pins": [self._describe(name) for name in names[:PAGE_SIZE]], "more": len(names) > PAGE_SIZE}

    def covers(self, copy: object) -> bool:
        """It does not take the lock of the pins, so the caller may hold that of a backend."""
        return copy in self._usage

    def is_covered_by_others(self, name: str, key: Key) -> bool:
        """Reports whether a chunk has any pin but that of the prompt with this digest."""
        with self.lock:
            return any(pin.name != name for pin in self._by_chunk.get(key, ()))

    def end(self, name: str) -> int:
        """Is like unpin, for a prompt's digest."""
        with self.lock:
            if self.observer:
                self.observer.released(name)
            return self._remove(name)

    def cut(self, keys: Iterable[Key]) -> None:
        """Ends every pin at the first of these chunks, which are leaving the cache."""
        leaving = set(keys)
        with self.lock:
            for pin in {pin for key in leaving for pin in self._by_chunk.get(key, ())}:
                self._shorten(pin, next(i for i, (_, hold) in enumerate(pin.chunks) if hold.key in leaving))
                if not pin.chunks:
                    self._remove(pin.name)

    def _prolong(self, pin: _Pin, ttl: float | None, command_id: str) -> bool:
        """Gives a pin a command's expiry and ID. It returns False instead if the pin lasts longer already."""
        expires = math.inf if ttl is None else self._loop.time() + ttl
        if expires < pin.expires:
            return False
        pin.expires, pin.command_id = expires, command_id
        return True

    def _cover(self, pin: _Pin, chunks: Iterable[tuple[int, tuple[int, Hold | None]]]) -> bool:
        """Takes chunks with their positions in the prompt, and lists the pin if it has any. Reports whether a limit has cut it short."""
        is_limited = False
        for position, (length, hold) in chunks:
            if hold is None:
                self._shorten(pin, position)  # The pin protects nothing beyond a chunk that has left the cache.
                break
            self._usage.add(hold.copy, hold.size)
            if position < len(pin.chunks):  # The cache may have another copy by now. No limit takes away what the pin has.
                self._release(pin.chunks[position][1])
                pin.chunks[position] = length, hold
            elif self._usage.bytes > self._max_bytes or (len(self._pins) >= MAX_PINS and pin.name not in self._pins):
                self._release(hold)
                is_limited = True
                break
            else:
                self._by_chunk.setdefault(hold.key, set()).add(pin)
                pin.chunks.append((length, hold))
        if pin.chunks:
            self._pins[pin.name] = pin
            if self.observer:
                self.observer.changed(pin.name)
        else:
            self._remove(pin.name)
        return is_limited

    def _start_timer(self, pin: _Pin) -> None:
        with self.lock:
            if pin.timer:
                pin.timer.cancel()
            if pin.expires < math.inf and self._pins.get(pin.name) is pin:
                pin.timer = self._loop.call_at(pin.expires, self._expire, pin, pin.expires)

    def _expire(self, pin: _Pin, expires: float) -> None:
        """This is no release, so an earlier run's longer pin can still come back. That may also have happened just now."""
        with self.lock:
            if self._pins.get(pin.name) is pin and pin.expires == expires:
                self._remove(pin.name)

    def _remaining(self, pin: _Pin) -> float | None:
        return None if pin.expires == math.inf else round(max(pin.expires - self._loop.time(), 0), 3)

    def _describe(self, name: str) -> dict[str, object]:
        pin = self._pins[name]
        # kvctrl gets the time that is left, because its clock may differ from ours.
        return {"prompt": name, "id": pin.command_id, "tokens": pin.tokens, "length": pin.length, "ttl": self._remaining(pin),
                "created": round(pin.created, 6)}

    def _remove(self, name: str) -> int:
        pin = self._pins.pop(name, None)
        if pin is None:
            return 0
        tokens = pin.tokens
        if pin.timer:
            pin.timer.cancel()
        self._shorten(pin, 0)
        if self.observer:
            self.observer.ended(name)
        return tokens

    def _shorten(self, pin: _Pin, chunks: int) -> None:
        if self.observer and len(pin.chunks) > chunks:
            self.observer.changed(pin.name)
        while len(pin.chunks) > chunks:
            _, hold = pin.chunks.pop()
            self._by_chunk[hold.key].remove(pin)
            if not self._by_chunk[hold.key]:
                del self._by_chunk[hold.key]
            self._release(hold)

    def _release(self, hold: Hold) -> None:
        self._usage.remove(hold.copy, hold.size)
        hold.release()


_by_backend: WeakKeyDictionary[object, Pins] = WeakKeyDictionary()


def run(engine: Engine, prompt: Tokens, target: str, command_id: str) -> Response | None:
    """Runs the command for one of the targets in the module's docstring. It returns None for another location."""
    location, _, option = target.partition(";")
    if location not in (CPU, DISK) and (location, option) != ("", UNPIN_ALL):
        return None
    if option == UNPIN:
        return Response(sum(pins.unpin(prompt) for pins in _existing(engine, location)))
    if option.startswith(UNPIN + "="):
        return Response(sum(pins.end(option.partition("=")[2]) for pins in _existing(engine, location)))
    if option == UNPIN_ALL:
        return Response(sum(pins.unpin_all() for pins in _existing(engine, location)))
    if option.startswith(LIST):
        return _list(engine, location, option.removeprefix(LIST))
    return _pin(engine, prompt, location, parse_ttl(option) if option else None, command_id)


def _existing(engine: Engine, location: str) -> list[Pins]:
    """Returns the pins of a location, or of all if it is empty. A cache that has never had a pin is left out."""
    if engine.storage_manager is None:  # The engine registers before it creates its caches.
        return []
    backends = engine.storage_manager.storage_backends
    return [_by_backend[backends[name]] for name in (CPU, DISK) if location in (name, "") and backends.get(name) in _by_backend]


def _list(engine: Engine, location: str, after: str) -> Response:
    page = next((pins.page(after) for pins in _existing(engine, location)), {"pins": [], "more": False})
    return Response(kvctrl_pins=json.dumps(page, ensure_ascii=False, separators=(",", ":")))


def _pin(engine: Engine, prompt: Tokens, location: str, ttl: float | None, command_id: str) -> Response:
    if not engine.is_healthy() or location not in engine.storage_manager.storage_backends or engine.lmcache_worker is None:
        return Response()
    hold = _holder(engine, location)
    return of(engine, location).pin(prompt, ((length, hold(key)) for length, key in list(keys_of(engine, prompt))), ttl, command_id)


def restore(engine: Engine, name: str, earlier: Description, is_wanted: Callable[[], bool]) -> bool:
    """Is Pins.restore for the engine's disk."""
    return of(engine, DISK).restore(name, earlier, _holder(engine, DISK), is_wanted)


def of(engine: Engine, location: str) -> Pins:
    """The engine must have the location, and a worker."""
    backend = engine.storage_manager.storage_backends[location]
    capacity = _cpu.capacity(cast(CPUBackend, backend)) if location == CPU else cast(DiskBackend, backend).max_cache_size
    return _by_backend.setdefault(backend, Pins(capacity // 2, cast(Worker, engine.lmcache_worker).loop))


def _holder(engine: Engine, location: str) -> Callable[[Key], Hold | None]:
    backend = engine.storage_manager.storage_backends[location]
    if location == CPU:
        cpu = cast(CPUBackend, backend)
        return lambda key: _eviction_order.set_aside(cpu.hot_cache, cpu.cpu_lock, hold_page(cpu, key))
    disk = cast(DiskBackend, backend)
    return lambda key: _eviction_order.set_aside(disk.dict, disk.disk_lock, hold_file(disk, key))


def parse_ttl(option: str) -> float:
    name, _, value = option.partition("=")
    if name != "ttl" or not 0 < (seconds := float(value)) < math.inf:
        raise ValueError(f"the pin has the option {option!r}, want ttl=SECONDS, {UNPIN}, {UNPIN_ALL} or {LIST}AFTER")
    return seconds


def cut(backend: object, keys: Iterable[Key]) -> None:
    if pins := _by_backend.get(backend):
        pins.cut(keys)


def count_pinned_by_others(backend: object, name: str, keys: list[Key]) -> int:
    """Returns how many of a prompt's leading chunks must stay for the pins of other prompts. name is the prompt's digest."""
    pins = _by_backend.get(backend)
    return max((count for count, key in enumerate(keys, 1) if pins and pins.is_covered_by_others(name, key)), default=0)


def end(backend: object, name: str) -> bool:
    """Ends the pin of the prompt with this digest, and reports whether it had one."""
    pins = _by_backend.get(backend)
    return pins is not None and pins.end(name) > 0


def covers(backend: object, copy: object) -> bool:
    """Reports whether a pin holds a page or a file."""
    pins = _by_backend.get(backend)
    return pins is not None and pins.covers(copy)


def respond_to_removal(message: Callable[..., object], num_tokens: int) -> object:
    removal = num_tokens if isinstance(num_tokens, Removal) else Removal()
    return message(num_tokens=int(num_tokens), kvctrl_ended_pin=removal.has_ended_pin, kvctrl_pinned_tokens=removal.pinned_tokens)


def keys_of(engine: Engine, prompt: Tokens) -> Iterator[tuple[int, Key]]:
    """Yields each key of a prompt with the length of the prefix that is complete up to it."""
    for start, end, key in engine.token_database.process_tokens(prompt):
        *layers, last = key.split_layers(engine.num_layers) if engine.use_layerwise else [key]
        yield from ((start, layer) for layer in layers)
        yield end, last


def digest(prompt: Tokens) -> str:
    """Returns the name of a prompt's pin. kvctrl computes it too."""
    return hashlib.sha256(array("q", prompt)).hexdigest()[:32]
