"""Makes sure that a request can load what its lookup has promised.

vLLM looks a request up, loads its chunks when it is scheduled, and then unpins them. In between, the request holds
them, so it finds them in the same locations whatever commands have done to the cache.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar
from weakref import WeakKeyDictionary

from .._lmcache import CPU, DISK, CPUBackend, DiskBackend, Engine, Entry, Key, StorageManager, Tensor, Tokens
from . import _cpu, _lossy, _notes
from ._eviction_holds import hold_file, hold_page
from ._promised_chunks import Promise, Promises

T = TypeVar("T")
Chunk = tuple[Key, int, int]  # with its first token and its end

_by_engine: WeakKeyDictionary[Engine, Promises] = WeakKeyDictionary()
_looking_up: ContextVar[tuple[Engine, Promise] | None] = ContextVar("looking_up", default=None)
_loading: ContextVar[Promise | None] = ContextVar("loading", default=None)
_loaded: ContextVar[dict[str, int] | None] = ContextVar("loaded", default=None)


@contextmanager
def setting(variable: ContextVar[T], value: T) -> Iterator[None]:
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@contextmanager
def recording_loads() -> Iterator[dict[str, int]]:
    """Yields a dict that gets the length of the prefix of each request whose load succeeds."""
    loaded: dict[str, int] = {}
    with setting(_loaded, loaded):
        yield loaded


def finish(engine: Engine, request: str) -> None:
    """Releases everything that a request still holds."""
    _promises(engine).finish(request)
    if request in engine.lookup_pins:
        engine.lookup_unpin(request)


def release_all(engine: Engine) -> None:
    """Withdraws every promise. A request that loads without a new lookup then fails."""
    for request in {*_promises(engine).requests(), *engine.lookup_pins}:
        engine.lookup_unpin(request)


def lookup(original: Callable[..., int], engine: Engine, tokens: Tokens | None = None, hashes: object = None, offsets: object = None,
           search_range: list[str] | None = None, lookup_id: str | None = None, pin: bool = False, request_configs: object = None) -> int:
    def run(pin: bool) -> int:
        return original(engine, tokens, hashes, offsets, search_range, lookup_id, pin, request_configs)

    if not pin or lookup_id is None or engine.use_layerwise:
        return run(pin)
    promise = _promises(engine).open(lookup_id)
    if promise is None:
        return run(pin=False)
    try:
        with setting(_looking_up, (engine, promise)):
            hit = run(pin)
        if lossy := promise.lossy_keys():
            chunks = engine.token_database.process_tokens(tokens=tokens, hashes=hashes, offsets=offsets, request_configs=request_configs)
            _notes.add(_lossy.NOTE, max((end for _, end, key in chunks if key in lossy), default=hit))
        return hit
    finally:
        if not promise.locations:
            _promises(engine).close(lookup_id)


def memory_contains(original: Callable[..., bool], cpu: CPUBackend, key: Key, pin: bool = False) -> bool:
    if not pin or not (context := _looking_up.get()):
        return not _cpu.is_compressed(cpu.hot_cache.get(key)) and original(cpu, key, pin)
    engine, promise = context
    # Loads from disk pass through memory, and the requests that hold it may be scheduled after them.
    if not promise.hold(CPU, key, lambda: hold_page(cpu, key, keep_a_page_free=bool(engine.config.local_disk))):
        return False
    with cpu.cpu_lock:
        cpu.keys_in_request.append(key)  # for the eviction policy
    return True


def disk_contains(original: Callable[..., bool], disk: DiskBackend, key: Key, pin: bool = False) -> bool:
    if not pin or not (context := _looking_up.get()):
        return original(disk, key, pin)
    _, promise = context
    if not promise.hold(DISK, key, lambda: hold_file(disk, key)):
        return False
    with disk.disk_lock:
        disk.keys_in_request.append(key)
    return True


def batched_contains(original: Callable[..., tuple[int, dict[str, list[Key]]]], storage: StorageManager, *args: object,
                     **kwargs: object) -> tuple[int, dict[str, list[Key]]]:
    """Records where a lookup has found its chunks, and hides the held ones from the list that LMCache will unpin."""
    hits, found = original(storage, *args, **kwargs)
    if not (context := _looking_up.get()):
        return hits, found
    _, promise = context
    promise.locations.update((key, location) for location, keys in found.items() for key in keys)
    return hits, {location: [] if location in (CPU, DISK) else keys for location, keys in found.items()}


def lookup_unpin(original: Callable[..., None], engine: Engine, lookup_id: str) -> None:
    original(engine, lookup_id)
    _promises(engine).close(lookup_id)


def retrieve(original: Callable[..., Tensor], engine: Engine, tokens: Tokens, mask: Tensor | None = None, **kwargs: object) -> Tensor:
    """Loads a prompt in several parts if the memory has no room for all the chunks that come from disk.

    With MLA, all ranks take part in each call, so the number of calls depends only on what they share.
    """
    request = kwargs.get("req_id")
    if not isinstance(request, str):
        return original(engine, tokens, mask, **kwargs)
    promise = _promises(engine).get(request)
    with setting(_loading, promise):
        loaded = part = original(engine, tokens, mask, **kwargs)
        missing = ~loaded if mask is None else mask & ~loaded
        while missing.any() and part.any() and engine.config.local_disk and not engine.async_loading:
            if promise:
                promise.release_pages()  # The chunks in memory precede those on disk.
            part = original(engine, tokens, missing, **kwargs)
            loaded, missing = loaded | part, missing & ~part
    if (record := _loaded.get()) is not None and not missing.any():
        record[request] = len(tokens)
    return loaded


def get_block_mapping(original: Callable[..., dict[str, list[Chunk]]], storage: StorageManager, chunks: list[Chunk]) -> dict[str, list[Chunk]]:
    """Sends a load to the copies that it holds. LMCache would search again, and could choose one that is about to be evicted."""
    promise = _loading.get()
    if promise is None or any(key not in promise.locations for key, _, _ in chunks):
        return original(storage, chunks)
    mapping: dict[str, list[Chunk]] = {}
    for chunk in chunks:
        mapping.setdefault(promise.locations[chunk[0]], []).append(chunk)
    return mapping


def get_active_storage_backends(original: Callable[..., Iterable[tuple[str, object]]], storage: StorageManager, location: str | None = None,
                                search_range: list[str] | None = None) -> Iterable[tuple[str, object]]:
    """Lets a request load its chunks during a full sync, which hides all locations but the CPU cache."""
    if _loading.get() and location and (backend := storage.storage_backends.get(location)) is not None:
        return [(location, backend)]
    return original(storage, location, search_range)


def get_blocking(original: Callable[..., Entry | None], cpu: CPUBackend, key: Key) -> Entry | None:
    if (promise := _loading.get()) and (held := promise.acquire_page(key)) is not None:
        return held
    page = original(cpu, key)
    return None if _cpu.is_compressed(page) else page


def _promises(engine: Engine) -> Promises:
    return _by_engine.get(engine) or _by_engine.setdefault(engine, Promises())
