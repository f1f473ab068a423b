"""Keeps a step from reusing the blocks that the MP server may still read or write.

The server copies in the background, and nothing can cancel a copy. LMCache's connector protects the blocks only until their request
ends or is preempted, and only while the server answers its heartbeats. But vLLM also frees blocks while a request runs: those behind a
sliding window, and Mamba's earlier states. And a server that has stalled resumes its work, so it would store one tenant's KV cache as
another's prompt, or load a prompt into another tenant's blocks.

The scheduler therefore tells the ranks which blocks it has allocated for a step, and a rank first waits for the transfers that use any
of them. All other steps overlap with the transfers. The wait has no deadline. It ends only when the server has finished the transfer,
has dropped it, or is gone. See _outages for the proof of that.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from itertools import chain

from .. import _new_blocks
from .._lmcache import MPConnector, MPFuture, MPOperation, MPStepMetadata, MPTransferContext, MPWorkerAdapter, SchedulerOutput
from . import _outages, _recovery

SLOW_SECONDS = 5  # A transfer normally takes less than a second.
REMINDER_SECONDS = 60
_POLL_SECONDS = 0.001  # A future's own wait cannot be interrupted once the copy has begun.

_logger = logging.getLogger(__package__)


class _Response:
    """Replaces the future of the server's response, and stays pending after an error.

    Over gRPC, a broken connection fails the future although the server may still copy, and LMCache would raise that error in a step.
    """

    def __init__(self, future: MPFuture) -> None:
        self._future = future
        self.is_given_up = False  # The transfer then fails. Otherwise, LMCache would never free the request's blocks.

    def has_error(self) -> bool:
        return self._future.exception_ is not None

    def query(self) -> bool:
        return self.is_given_up or (self._future.query() and not self.has_error())

    def wait(self, timeout: float | None = None) -> bool:
        return self.query() or (self._future.wait(timeout) and self.query())

    def result(self, timeout: float | None = None) -> object:
        return (b"", False) if self.is_given_up else self._future.result(timeout)


@dataclass(eq=False)
class _Transfer:
    adapter: MPWorkerAdapter
    future: MPFuture
    response: _Response | None  # None if the rank copies the blocks itself
    blocks: frozenset[int]
    began: float
    barrier: MPFuture | None = None  # a later request on the same connection
    outage: threading.Event | None = None  # once the response may be lost; see _outages.watch
    abandon_at: float = math.inf  # only if the rank copies the blocks itself


_transfers: list[_Transfer] = []  # in a rank, on the thread that runs the model


def build_connector_meta(original: Callable[..., MPStepMetadata], connector: MPConnector, output: SchedulerOutput) -> MPStepMetadata:
    metadata = original(connector, output)
    _new_blocks.announce(connector, metadata)
    return metadata


def submit_store_request(original: Callable[..., None], adapter: MPWorkerAdapter, request_id: str, op: MPOperation, *args: object,
                         **kwargs: object) -> None:
    """Records each store. The adapter itself remembers only a request's last one."""
    previous, began = adapter.store_futures.get(request_id), time.monotonic()
    original(adapter, request_id, op, *args, **kwargs)
    if (future := adapter.store_futures.get(request_id)) is not None and future is not previous:
        _record(adapter, future, chain.from_iterable(op.block_ids), began)


def submit_retrieve_request(original: Callable[..., None], adapter: MPWorkerAdapter, request_id: str, *args: object, **kwargs: object) -> None:
    began = time.monotonic()
    original(adapter, request_id, *args, **kwargs)
    if load := adapter.retrieve_futures.get(request_id):
        future, blocks = load
        _record(adapter, future, blocks, began)


def _record(adapter: MPWorkerAdapter, future: MPFuture, blocks: Iterable[int], began: float) -> None:
    response = None
    if hasattr(future, "raw_future_"):
        future.raw_future_ = response = _Response(future.raw_future_)
    _transfers.append(_Transfer(adapter, future, response, frozenset(blocks), began))


def handle_preemptions(original: Callable[..., None], connector: MPConnector, metadata: MPStepMetadata) -> None:
    """vLLM calls this once in each step."""
    _follow(_transfers)
    _new_blocks.handle_preemptions(wait_for_transfers, original, connector, metadata)


def flush_inflight_stores(_original: object, _context: MPTransferContext) -> None:
    """Does nothing, because a preempted request's blocks are protected like all others.

    LMCache would wait for the event at the end of each copy, without a timeout. A server that has died never records it.
    """


def wait_for_transfers(blocks: Collection[int]) -> None:
    """Returns when no transfer uses these blocks."""
    awaited = [transfer for transfer in _transfers if not transfer.blocks.isdisjoint(blocks)]
    began = time.monotonic()
    warn_at = began + SLOW_SECONDS
    has_warned = False
    while awaited := _follow(awaited):
        if (now := time.monotonic()) >= warn_at:
            _logger.warning("kvctrl-lmcache: the engine has waited %d s for its MP server, which may still copy the blocks that the next "
                            "step needs. It continues when the server responds or its port is closed, so restart the server if it hangs, "
                            "or has died behind a proxy", now - began)
            warn_at, has_warned = now + REMINDER_SECONDS, True
        time.sleep(_POLL_SECONDS)
    if has_warned:
        _logger.warning("kvctrl-lmcache: the engine continues after waiting %d s for its MP server", time.monotonic() - began)


def _follow(transfers: list[_Transfer]) -> list[_Transfer]:
    """Forgets those of the transfers that have ended, and returns the others. Each query can be a read from the GPU."""
    now = time.monotonic()
    if ended := {transfer for transfer in transfers if _has_ended(transfer, now)}:
        _transfers[:] = [transfer for transfer in _transfers if transfer not in ended]
    running = [transfer for transfer in transfers if transfer not in ended]
    for transfer in running:
        if transfer.response is None or transfer.outage:
            continue
        if _is_cut_off(transfer) or transfer.response.has_error():
            outage = _outages.watch(transfer.adapter)
            for other in _transfers:
                if other is transfer or (other.adapter is transfer.adapter and not other.outage and _is_cut_off(other)):
                    other.outage = outage
        elif not transfer.barrier and now >= transfer.began + SLOW_SECONDS and _may_be_dropped(transfer):
            barrier = _outages.send_barrier(transfer.adapter)
            for other in _transfers:
                if other.adapter is transfer.adapter and not other.barrier:
                    other.barrier = barrier
    return running


def _has_ended(transfer: _Transfer, now: float) -> bool:
    if transfer.response is None:  # The server never touches the blocks.
        if _is_cut_off(transfer):
            transfer.abandon_at = min(transfer.abandon_at, now + _recovery.SETTLE_SECONDS)
        if now >= transfer.abandon_at:
            return True
    elif transfer.outage:
        if transfer.outage.is_set():
            transfer.response.is_given_up = not transfer.response.query()
            return True
    elif transfer.barrier and transfer.barrier.query() and _may_be_dropped(transfer) and not _is_cut_off(transfer):
        _logger.warning("kvctrl-lmcache: the MP server has dropped a store or a load. Its log has the reason")
        transfer.response.is_given_up = True
    return not _recovery.is_pending(transfer.future)


def _is_cut_off(transfer: _Transfer) -> bool:
    return _recovery.last_break(transfer.adapter) >= transfer.began


def _may_be_dropped(transfer: _Transfer) -> bool:
    """Over ZMQ, the server never responds to a transfer that has raised an exception. A barrier tells that from a slow one."""
    return transfer.response is not None and _recovery.uses_zmq(transfer.adapter) and not transfer.response.query()
