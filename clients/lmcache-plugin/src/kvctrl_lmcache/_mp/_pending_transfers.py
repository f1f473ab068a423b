"""Follows a rank's stores and loads, and tells the scheduler which steps' transfers have ended. See _held_blocks for its part.

A transfer has no deadline. It ends only when the server has finished it, has dropped it, or has been replaced. _outages finds the proof
for a transfer whose response is lost.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from .._lmcache import MPConnector, MPFuture, MPRankReport, MPStepMetadata, MPTransferContext, MPWorkerAdapter
from . import _outages, _recovery

SLOW_SECONDS = 5  # A transfer normally takes less than a second.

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


@dataclass
class _Transfer:
    step: str
    future: MPFuture
    response: _Response | None  # None if the rank copies the blocks itself
    began: float
    barrier: MPFuture | None = None  # a later request on the same connection
    outage: threading.Event | None = None  # once the response may be lost; see _outages.watch


@dataclass
class _Rank:
    """Only the thread that runs the model uses it."""

    step: str = ""  # the name of the current step, if that has transfers
    unreported: set[str] = field(default_factory=set)  # the earlier steps with transfers
    transfers: list[_Transfer] = field(default_factory=list)


def _rank_of(adapter: MPWorkerAdapter) -> _Rank:
    if (rank := vars(adapter).get("kvctrl_rank")) is None:
        rank = adapter.kvctrl_rank = _Rank()
    return rank


def handle_preemptions(original: Callable[..., None], connector: MPConnector, metadata: MPStepMetadata) -> None:
    """vLLM calls this first in each step. Only now is it certain that the previous one has submitted all its transfers."""
    rank = _rank_of(connector.worker_adapter)
    if rank.step:
        rank.unreported.add(rank.step)
    rank.step = getattr(metadata, "kvctrl_step", "")
    original(connector, metadata)


def submit_store_request(original: Callable[..., None], adapter: MPWorkerAdapter, request_id: str, *args: object, **kwargs: object) -> None:
    """Records each store. The adapter itself remembers only a request's last one."""
    previous, began = adapter.store_futures.get(request_id), time.monotonic()
    original(adapter, request_id, *args, **kwargs)
    if (future := adapter.store_futures.get(request_id)) is not None and future is not previous:
        _record(adapter, future, began)


def submit_retrieve_request(original: Callable[..., None], adapter: MPWorkerAdapter, request_id: str, *args: object, **kwargs: object) -> None:
    began = time.monotonic()
    original(adapter, request_id, *args, **kwargs)
    if load := adapter.retrieve_futures.get(request_id):
        _record(adapter, load[0], began)


def _record(adapter: MPWorkerAdapter, future: MPFuture, began: float) -> None:
    response = None
    if hasattr(future, "raw_future_"):
        future.raw_future_ = response = _Response(future.raw_future_)
    rank = _rank_of(adapter)
    rank.transfers.append(_Transfer(rank.step, future, response, began))


def build_connector_worker_meta(new_report: type[MPRankReport], original: Callable[..., MPRankReport | None],
                                connector: MPConnector) -> MPRankReport | None:
    """Reports the steps whose transfers have ended, in a field that LMCache adds up for all ranks."""
    report, rank = original(connector), _rank_of(connector.worker_adapter)
    _follow(connector.worker_adapter, rank.transfers)
    if ended := rank.unreported - {transfer.step for transfer in rank.transfers}:
        rank.unreported -= ended
        report = report or new_report(completed_store_requests={})
        report.completed_store_requests |= dict.fromkeys(ended, 1)
    return report


def flush_inflight_stores(_original: object, _context: MPTransferContext) -> None:
    """Does nothing, because a preempted request's blocks are protected like all others.

    LMCache would wait for the event at the end of each copy, without a timeout. A server that has died never records it.
    """


def _follow(adapter: MPWorkerAdapter, transfers: list[_Transfer]) -> None:
    """Removes the transfers that have ended, and asks the server about those that may never end."""
    transfers[:] = [transfer for transfer in transfers if not _has_ended(adapter, transfer)]
    outage = barrier = None
    for transfer in transfers:
        if transfer.response is None or transfer.outage:
            continue
        if _is_cut_off(adapter, transfer) or transfer.response.has_error():
            transfer.outage = outage = outage or _outages.watch(adapter)
        elif not transfer.barrier and (barrier or time.monotonic() >= transfer.began + SLOW_SECONDS) and _may_be_dropped(adapter, transfer):
            transfer.barrier = barrier = barrier or _outages.send_barrier(adapter)


def _has_ended(adapter: MPWorkerAdapter, transfer: _Transfer) -> bool:
    if transfer.response is None:  # The server never touches the blocks, and LMCache's timeouts end the rank's own copy.
        return not _recovery.is_pending(transfer.future)
    if transfer.outage:
        if transfer.outage.is_set():
            transfer.response.is_given_up = not transfer.response.query()
            return True
    elif transfer.barrier and transfer.barrier.query() and _may_be_dropped(adapter, transfer) and not _is_cut_off(adapter, transfer):
        _logger.warning("kvctrl-lmcache: the MP server has dropped a store or a load. Its log has the reason")
        transfer.response.is_given_up = True
    return not _recovery.is_pending(transfer.future)


def _is_cut_off(adapter: MPWorkerAdapter, transfer: _Transfer) -> bool:
    return _recovery.last_break(adapter) >= transfer.began


def _may_be_dropped(adapter: MPWorkerAdapter, transfer: _Transfer) -> bool:
    """Over ZMQ, the server never responds to a transfer that has raised an exception. A barrier tells that from a slow one."""
    return transfer.response is not None and _recovery.uses_zmq(adapter) and not transfer.response.query()
