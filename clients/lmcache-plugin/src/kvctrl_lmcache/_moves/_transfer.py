"""Pulls pages from another engine's memory, for a move or a read from a peer."""

from .._cache import _cpu
from .._cache._eviction_holds import hold_for_transfer
from .._lmcache import Entry, P2PBackend
from .._peers import _links

DISCONNECT_SECONDS = 30.0  # after which nothing arrives on a connection that NIXL has closed
DISCONNECTS = "nixlRemoteDisconnectError", "nixlNotFoundError"  # NIXL raises the second once it has dropped the peer.

_leaked: list[Entry] = []


async def pull(p2p: P2PBackend, link: str, addresses: list[int], pages: list[Entry]) -> None:
    """Fills the pages, or raises an error. It then keeps them out of the pool for as long as the transfer may write to them.

    The caller must be within _links.transferring.
    """
    try:
        await p2p.transfer_channel.async_batched_read(pages, {"sender_id": link, "remote_indexes": addresses})
    except Exception as error:
        # NIXL rejects invalid parameters, such as another model's page size, before it starts the transfer.
        if type(error).__name__ != "nixlInvalidParamError":
            for page in pages:
                page.ref_count_up()
            release = hold_for_transfer(p2p.local_cpu_backend, pages)
            if type(error).__name__ in DISCONNECTS:
                p2p.loop.call_later(DISCONNECT_SECONDS, release)
                raise ConnectionError(f"the transfer failed: {error}; {_links.ADVICE}") from error
            _leaked.extend(pages)
            _cpu.leak(pages, f"a failed transfer may still write to them: {error}")
        raise RuntimeError(f"the transfer failed: {error}") from error


def leaked_bytes() -> int:
    """Returns the size of the pages that pull has kept for good."""
    return sum(page.get_physical_size() for page in _leaked)
