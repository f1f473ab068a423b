"""Registers an engine again with an MP server that has forgotten it, and would refuse its stores and loads forever.

LMCache recovers only after a heartbeat has failed. None fails if the server is back within their timeout, or if it forgets the
engine before its first request, which starts the heartbeats. Two more events therefore start that recovery:

1. The connection breaks. That counts as a failed heartbeat, so LMCache also gives up the lookups and transfers that it has lost.
2. The server refuses a transfer, as after it has dropped an idle engine. The next heartbeat then registers the engine. The
   server still counts as healthy, because LMCache would otherwise free blocks that other transfers may still be using.
"""

import logging
import threading
from collections.abc import Callable
from weakref import WeakKeyDictionary, WeakSet

from .._lmcache import MPFuture, MPHeartbeat, MPSchedulerAdapter, MPTransferContext, MPWorkerAdapter

_logger = logging.getLogger(__package__)
_health: WeakKeyDictionary[object, threading.Event] = WeakKeyDictionary()  # by connection; set while its server is healthy
_refused: WeakSet[MPHeartbeat] = WeakSet()


def create_scheduler_adapter(original: Callable[..., None], adapter: MPSchedulerAdapter, *args: object, **kwargs: object) -> None:
    original(adapter, *args, **kwargs)
    for server, client in adapter.req_clients.items():
        _watch(client, adapter._health_events[server])


def create_worker_adapter(original: Callable[..., None], adapter: MPWorkerAdapter, *args: object, **kwargs: object) -> None:
    original(adapter, *args, **kwargs)
    _watch(adapter.req_client, adapter._health_event)


def _watch(client: object, health: threading.Event) -> None:
    if connection := getattr(client, "_message_queue_client", None):  # A gRPC client has none.
        _health[connection] = health


def cancel_streams(original: Callable[..., None], connection: object) -> None:
    """LMCache calls this when a connection breaks, or is closed."""
    original(connection)
    if health := _health.get(connection):
        _logger.warning("kvctrl-lmcache: the connection to the MP server has broken, so requests bypass it until it answers a heartbeat")
        health.clear()


def close_queue(original: Callable[..., None], connection: object) -> None:
    _health.pop(connection, None)
    original(connection)


def note_refusals(original: Callable[..., object], adapter: MPWorkerAdapter, *args: object, **kwargs: object) -> object:
    transfers = [*adapter.store_futures.values(), *(future for future, _ in adapter.retrieve_futures.values())]
    finished = original(adapter, *args, **kwargs)
    if adapter._heartbeat and any(map(_was_refused, transfers)):
        _refused.add(adapter._heartbeat)
    return finished


def _was_refused(transfer: MPFuture) -> bool:
    """Reports whether the server has failed without beginning to copy. It does not say why, but it ignores a second registration."""
    return transfer.result_ is False and getattr(transfer, "event_", True) is None


def run_heartbeat(original: Callable[..., object], heartbeat: MPHeartbeat) -> object:
    """If the registration fails, so does the next transfer, and another heartbeat tries again."""
    must_register = heartbeat in _refused and heartbeat._health_event.is_set()  # Otherwise, LMCache registers.
    summary = original(heartbeat)
    if must_register and heartbeat._health_event.is_set():
        heartbeat._recover_callback()
        _refused.discard(heartbeat)
    return summary


def close_context(context: MPTransferContext) -> None:
    """A registration replaces the context while a step may be using it. LMCache would also drop its device, and crash that step."""
    context._mark_closed()
