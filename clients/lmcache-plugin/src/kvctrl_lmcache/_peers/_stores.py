"""Adds the chunks of a read to the disk and the remote store. LMCache stores only what follows a hit, which is useless without them.

A remote store can block its caller without a deadline. Each store therefore runs on a thread of its own, not in the event loop's
executor, which the disk's writes need. While it waits, it holds no pages, and neither delays another location nor the engine's exit.
"""

import logging
import threading
from collections import defaultdict

from .._cache import _cpu
from .._lmcache import CPU, P2P, Engine, Key
from .._sharing import _weights

MAX_PENDING = 32  # for each location. The chunks of further reads are not stored there.

_logger = logging.getLogger(__package__)

_slots: defaultdict[str, threading.Semaphore] = defaultdict(lambda: threading.Semaphore(MAX_PENDING))  # by location


def start(engine: Engine, identity: _weights.Identity, keys: list[Key]) -> None:
    """Returns at once. The chunks must be in the CPU cache, and those that leave it before their turn are not stored."""
    for name, _ in engine.storage_manager.get_active_storage_backends(engine.store_location):
        if name in (CPU, P2P):
            continue
        if _slots[name].acquire(blocking=False):
            threading.Thread(target=_run, args=(engine, name, identity, keys), name="kvctrl-store", daemon=True).start()
        else:
            _logger.warning("kvctrl-lmcache: the chunks of a read were not stored in %s, because it does not respond", name)


def _run(engine: Engine, name: str, identity: _weights.Identity, keys: list[Key]) -> None:
    storage = engine.storage_manager
    try:
        present, _ = storage.batched_contains(keys, [name])  # The peer may have stored them in the same remote store.
        with _weights.of(storage.local_cpu_backend).accepting(identity, "the peer"):
            if pages := _cpu.acquire_exact_prefix(storage.local_cpu_backend, keys[present:]):  # LMCache takes over these references.
                storage.batched_put(keys[present:present + len(pages)], pages, location=name)
    except Exception as error:
        _logger.warning("kvctrl-lmcache: the chunks of a read were not stored in %s: %s", name, error)
    finally:
        _slots[name].release()
