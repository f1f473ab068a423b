"""The holder's side of a read. It lends the pages of its chunks for a limited time, and never writes to a reader's memory.

A reader keeps what it has pulled only if the loan was still valid when it returned it. A lost reader therefore costs no memory.
"""

import uuid
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from .._cache import _cpu
from .._cache._eviction_holds import hold_for_transfer
from .._lmcache import Engine, GetRequest, Key, P2PBackend
from .._moves import _compatibility
from .._sharing import _weights

LOAN_SECONDS = 30.0
UNKNOWN_READER = "it has restarted"  # Readers match this text, and repeat their handshake.
READER = "the reader"
HAS_LOSSY_REST = "has_lossy_rest"  # a field of an offer that ends before a lossy chunk, which another peer may have exactly


@dataclass(frozen=True)
class _Loan:
    id: str
    release: Callable[[], None]


_loans: dict[str, _Loan] = {}  # by link, which runs one read at a time. Only the event loop of the P2P backend uses it.


def describe(engine: Engine) -> dict[str, str]:
    return _compatibility.describe(engine) | {"rank": str(engine.metadata.worker_id)}


async def serve_loan(parse_key: Callable[[str], Key], original: Callable[..., Awaitable[object]], p2p: P2PBackend, request: GetRequest) -> object:
    """Begins or ends a loan. Other requests are LMCache's own reads, or the probes of a move."""
    if request.kvctrl_loan:
        return {"was_valid": _end(request.receiver_id, request.kvctrl_loan)}
    if not request.kvctrl_keys:
        return await original(p2p, request)
    if not p2p.transfer_channel.remote_xfer_handler_exists(request.receiver_id):
        return {"refusal": UNKNOWN_READER}
    try:
        return _lend(p2p, request.receiver_id, request.kvctrl_reader, [parse_key(key) for key in request.kvctrl_keys])
    except _weights.Incompatible as refusal:
        return {"refusal": refusal.reason}
    except Exception as error:
        return {"refusal": str(error)}


def _lend(p2p: P2PBackend, link: str, reader: Mapping[str, str], keys: list[Key]) -> dict[str, object]:
    if link in _loans:  # The reader gave up waiting for that offer.
        _end(link, _loans[link].id)
    cpu = p2p.local_cpu_backend
    own = describe(p2p.lmcache_worker.lmcache_engine)
    if own["rank"] != reader["rank"]:  # It has taken the address of the rank that kvctrl has named.
        _weights.refuse(f"it is rank {own['rank']}, and the reader is rank {reader['rank']}")
    _compatibility.check_description(own, reader, READER)
    keys = keys[:_cpu.spare_room(cpu, len(keys))]
    with _weights.of(cpu).accepting(_compatibility.weights_in(reader), READER):
        pages = _cpu.acquire_exact_prefix(cpu, keys)
    offer: dict[str, object] = {HAS_LOSSY_REST: len(pages) < len(keys) and _cpu.is_lossy(cpu.hot_cache.get(keys[len(pages)]))}
    if not pages:
        return offer | {"loan": "", "addresses": []}
    loan = _Loan(uuid.uuid4().hex, hold_for_transfer(cpu, pages))
    _loans[link] = loan
    p2p.loop.call_later(LOAN_SECONDS, _end, link, loan.id)
    return offer | {"loan": loan.id, "addresses": p2p.transfer_channel.get_local_mem_indices(pages)}


def _end(link: str, loan_id: str) -> bool:
    """Reports whether the loan's pages were held until now."""
    if link not in _loans or _loans[link].id != loan_id:
        return False
    _loans.pop(link).release()
    return True
