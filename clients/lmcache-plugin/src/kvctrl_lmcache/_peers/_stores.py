"""Adds the chunks of a read to the disk and the remote store. LMCache stores only what follows a hit, which is useless without them."""

import logging

from .._cache._eviction_holds import hold_for_transfer
from .._lmcache import CPU, P2P, Engine, Entry, Key, P2PBackend
from .._sharing import _weights

_logger = logging.getLogger(__package__)


def start(engine: Engine, p2p: P2PBackend, identity: _weights.Identity, keys: list[Key], pages: list[Entry]) -> None:
    """Returns at once. A thread does the work, because a remote store blocks its caller until the event loop has answered."""
    names = [name for name, _ in engine.storage_manager.get_active_storage_backends(engine.store_location) if name not in (CPU, P2P)]
    if not names:
        return
    for page in pages:
        page.ref_count_up()
    release = hold_for_transfer(p2p.local_cpu_backend, pages)

    def run() -> None:
        try:
            for name in names:
                _store(engine, name, identity, keys, pages)
        finally:
            release()

    p2p.loop.run_in_executor(None, run)


def _store(engine: Engine, name: str, identity: _weights.Identity, keys: list[Key], pages: list[Entry]) -> None:
    storage = engine.storage_manager
    try:
        present, _ = storage.batched_contains(keys, [name])  # The peer may have stored them in the same remote store.
        with _weights.of(storage.local_cpu_backend).accepting(identity, "the peer"):
            if present < len(keys):
                for page in pages[present:]:
                    page.ref_count_up()  # LMCache takes over this reference.
                storage.batched_put(keys[present:], pages[present:], location=name)
    except Exception as error:
        _logger.warning("kvctrl-lmcache: the chunks of a read were not stored in %s: %s", name, error)
