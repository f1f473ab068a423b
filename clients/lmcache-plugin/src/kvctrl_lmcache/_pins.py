"""The pin command. kvctrl sends a TTL or an unpin as a suffix of the location, which other engines take for an unknown one."""

import hashlib
import math
import threading
from array import array
from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import cast
from weakref import WeakKeyDictionary

from . import _cache
from ._holds import Hold, Usage, hold_file, hold_page
from ._lmcache import CPU, DISK, CPUBackend, DiskBackend, Engine, Key, Tokens

MAX_PINS = 10_000  # in one cache. Prompts that differ only after their last cached chunk take no more of its space.


class Limited(int):
    """The length of a prefix that a limit has cut short."""


@dataclass
class _Pin:
    chunks: list[tuple[int, Hold]]  # with the length of the prefix that each completes
    timer: TimerHandle | None

    @property
    def tokens(self) -> int:
        return self.chunks[-1][0] if self.chunks else 0


class Pins:
    """The pinned prompts of one cache. Each holds a prefix of its own, so prompts that share chunks end independently."""

    def __init__(self, max_bytes: int, loop: AbstractEventLoop) -> None:
        """pin and unpin must be called in the loop's thread."""
        self._max_bytes, self._loop = max_bytes, loop
        self._pins: dict[bytes, _Pin] = {}
        self._usage = Usage()
        self._lock = threading.Lock()  # It is taken before those of the backends.

    def pin(self, prompt: Tokens, chunks: Iterable[tuple[int, Hold | None]], ttl: float | None) -> int:
        """Replaces the prompt's pin, and returns the length of the pinned prefix. It reads chunks only as far as it pins them."""
        name = _digest(prompt)
        with self._lock:
            pin, is_limited = _Pin([], None), False
            for length, hold in chunks:
                if hold is None:
                    break
                self._usage.add(hold.copy, hold.size)
                pin.chunks.append((length, hold))
                if self._usage.bytes > self._max_bytes or (len(self._pins) >= MAX_PINS and name not in self._pins):
                    self._shorten(pin, len(pin.chunks) - 1)
                    is_limited = True
                    break
            self._remove(name)
            if pin.chunks:
                self._pins[name] = pin
                pin.timer = None if ttl is None else self._loop.call_later(ttl, self._end, name)
            return Limited(pin.tokens) if is_limited else pin.tokens

    def unpin(self, prompt: Tokens) -> int:
        """Returns the length of the prefix that was pinned."""
        return self._end(_digest(prompt))

    def cut(self, keys: Iterable[Key]) -> None:
        """Ends every pin at the first of these chunks, which are leaving the cache."""
        leaving = set(keys)
        with self._lock:
            for name, pin in list(self._pins.items()):
                self._shorten(pin, next((i for i, (_, hold) in enumerate(pin.chunks) if hold.key in leaving), len(pin.chunks)))
                if not pin.chunks:
                    self._remove(name)

    def _end(self, name: bytes) -> int:
        with self._lock:
            return self._remove(name)

    def _remove(self, name: bytes) -> int:
        pin = self._pins.pop(name, None)
        if pin is None:
            return 0
        tokens = pin.tokens
        if pin.timer:
            pin.timer.cancel()
        self._shorten(pin, 0)
        return tokens

    def _shorten(self, pin: _Pin, chunks: int) -> None:
        while len(pin.chunks) > chunks:
            _, hold = pin.chunks.pop()
            self._usage.remove(hold.copy, hold.size)
            hold.release()


_by_backend: WeakKeyDictionary[object, Pins] = WeakKeyDictionary()


def is_command(engine: Engine, search_range: list[str] | None) -> bool:
    """Reports whether a lookup is the worker's way of running a pin command that the plugin handles."""
    if engine.lmcache_worker is None or threading.current_thread() is not engine.lmcache_worker.thread:
        return False
    return search_range is not None and len(search_range) == 1 and search_range[0].partition(";")[0] in (CPU, DISK)


def run(engine: Engine, prompt: Tokens, target: str) -> int:
    """Runs the command for a target such as LocalCPUBackend, LocalCPUBackend;ttl=90.5 or LocalDiskBackend;unpin."""
    location, _, option = target.partition(";")
    ttl = None if option in ("", "unpin") else parse_ttl(option)
    backend = engine.storage_manager.storage_backends.get(location) if option == "unpin" or engine.is_healthy() else None
    if backend is None or engine.lmcache_worker is None:
        return 0
    hold: Callable[[Key], Hold | None]
    if location == CPU:
        cpu = cast(CPUBackend, backend)
        hold, capacity = partial(hold_page, cpu), _cache.capacity(cpu)
    else:
        disk = cast(DiskBackend, backend)
        hold, capacity = partial(hold_file, disk), disk.max_cache_size
    pins = _by_backend.setdefault(backend, Pins(capacity // 2, engine.lmcache_worker.loop))
    if option == "unpin":
        return pins.unpin(prompt)
    return pins.pin(prompt, ((length, hold(key)) for length, key in list(_keys(engine, prompt))), ttl)


def parse_ttl(option: str) -> float:
    name, _, value = option.partition("=")
    if name != "ttl" or not 0 < (seconds := float(value)) < math.inf:
        raise ValueError(f"the pin has the option {option!r}, want ttl=SECONDS or unpin")
    return seconds


def cut(backend: object, keys: Iterable[Key]) -> None:
    if pins := _by_backend.get(backend):
        pins.cut(keys)


def respond(message: Callable[..., object], num_tokens: int) -> object:
    return message(num_tokens=int(num_tokens), kvctrl_limited=isinstance(num_tokens, Limited))


def _keys(engine: Engine, prompt: Tokens) -> Iterator[tuple[int, Key]]:
    for start, end, key in engine.token_database.process_tokens(prompt):
        *layers, last = key.split_layers(engine.num_layers) if engine.use_layerwise else [key]
        yield from ((start, layer) for layer in layers)
        yield end, last


def _digest(prompt: Tokens) -> bytes:
    return hashlib.sha256(array("q", prompt)).digest()
