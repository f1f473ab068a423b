"""The source's side of a move.

The source sends the addresses of its pages, and the destination reads them and then responds. Between those two
messages, the pages must not be reused.
"""

import threading
from collections.abc import Callable
from types import ModuleType
from typing import cast

import msgspec
import zmq

from .._cache import _cpu, _disk, _pins
from .._cache._eviction_holds import hold_file
from .._lmcache import CPU, DISK, P2P, DiskBackend, Engine, Entry, Key, P2PBackend, Tokens
from .._worker._fence import Name, name_of
from . import _compatibility, _options, _routes

LATE_RESPONSE_SECONDS = 600.0


def move(protocol: ModuleType, original: Callable[..., int], engine: Engine, tokens: Tokens, old_position: str, new_position: tuple[str, str],
         event_id: str, do_copy: bool = True) -> int:
    backends = engine.storage_manager.storage_backends
    if old_position not in (CPU, DISK):
        return original(engine, tokens, old_position, new_position, event_id, do_copy)
    if old_position not in backends or not engine.is_healthy():
        return 0
    cpu, disk = engine.storage_manager.local_cpu_backend, cast(DiskBackend, backends.get(DISK))
    p2p, peer = cast(P2PBackend, backends[P2P]), new_position[0]
    chunks = list(engine.token_database.process_tokens(tokens))
    keys = [key for _, _, key in chunks]
    pages = _cpu.acquire_prefix(cpu, keys) if old_position == CPU else _load_prefix(disk, keys)
    if not pages:
        return 0
    keys = keys[:len(pages)]
    options = _options.of_running_move()
    destination = Name(options.kvctrl_destination_instance, options.kvctrl_destination_worker)
    try:
        if peer == p2p.peer_init_url:
            if destination.excludes(p2p.lmcache_worker):
                raise RuntimeError(f"the destination's address {peer} now belongs to the source, {name_of(p2p.lmcache_worker)}")
            cpu.batched_submit_put_task(keys, pages)
            do_copy = do_copy or old_position == CPU or not cpu.use_hot  # Never delete the only copy.
        else:
            _transfer(protocol, engine, p2p, peer, destination, keys, pages)
    finally:
        _cpu.release(pages)
    ends = [0, *(end for _, end, _ in chunks)]  # the length of the prefix, by its number of chunks
    removal = _pins.Removal(ends[len(keys)])
    if not do_copy:
        name = options.kvctrl_prompt or _pins.digest(tokens)
        pinned = _pins.count_pinned_by_others(backends[old_position], name, keys)
        removal.pinned_tokens = ends[pinned]
        removal.has_ended_pin = _pins.end(backends[old_position], name)
        if old_position == CPU:
            _cpu.evict(cpu, keys[pinned:])
        else:
            _disk.discard(disk, keys[pinned:])
    return removal


def _load_prefix(disk: DiskBackend, keys: list[Key]) -> list[Entry]:
    """Loads as much of a prompt as fits in memory, without adding it to the CPU cache."""
    holds = _cpu.prefix(hold_file(disk, key) for key in keys)
    try:
        with _cpu.waiting_at_most(_cpu.COMMAND_WAIT_SECONDS):
            loaded = disk.batched_get_blocking(keys[:len(holds)])
    finally:
        for hold in holds:
            hold.release()
    pages = _cpu.prefix(loaded)
    _cpu.release(loaded[len(pages):])
    if holds and not pages:
        # kvctrl matches "no room in", so do not reword it.
        raise RuntimeError("no room in the source's CPU cache to load a chunk, or its file is unreadable")
    return pages


def _transfer(protocol: ModuleType, engine: Engine, p2p: P2PBackend, peer: str, destination: Name, keys: list[Key], pages: list[Entry]) -> None:
    """Has the destination read the pages, and raises an error unless it reports success."""
    route = _routes.to(protocol, p2p, peer)
    request = protocol.BatchedLookupAndPutMsg(
        sender_id=route.link,
        kvctrl_source=_compatibility.describe_source(engine, keys),
        kvctrl_instance=destination.instance,
        kvctrl_worker=destination.worker,
        keys=[key.to_string() for key in keys],
        kvctrl_lossy=[i for i, page in enumerate(pages) if _cpu.is_lossy(page)],
        offsets=[page.get_num_tokens() for page in pages],
        mem_indexes=p2p.transfer_channel.get_local_mem_indices(pages))
    socket, capabilities = route.open()
    try:
        _compatibility.check_destination(engine, capabilities, peer)
    except RuntimeError:
        socket.close()
        raise
    socket.send(msgspec.msgpack.encode(request))
    if not socket.poll(p2p.socket_recv_timeout_ms):
        for page in pages:
            page.ref_count_up()
        threading.Thread(target=_release_after_response, args=(socket, peer, pages), name="kvctrl-late-response", daemon=True).start()
        # kvctrl matches "did not finish the transfer", so do not reword it.
        raise TimeoutError(f"the destination {peer} did not finish the transfer; the source keeps the prompt, and "
                           f"cannot reuse the memory of {len(pages)} chunks until the destination responds")
    outcome = msgspec.msgpack.decode(socket.recv())["type"]
    if outcome != protocol.BatchedLookupAndPutRetMsg.__name__:
        socket.close()
        raise RuntimeError(outcome)  # See _destination.receive.
    route.keep(socket)


def _release_after_response(socket: zmq.Socket, peer: str, pages: list[Entry]) -> None:
    with socket:
        if socket.poll(int(LATE_RESPONSE_SECONDS * 1000)):
            _cpu.release(pages)
        else:
            _cpu.leak(pages, f"{peer} never finished reading them")
