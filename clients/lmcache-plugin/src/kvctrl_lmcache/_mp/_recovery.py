"""Registers an engine again with an MP server that has forgotten it, and would refuse its stores and loads forever.

LMCache recovers only after a heartbeat has failed. None fails if the server is back before a heartbeat times out, or if it forgets
the engine before its first request, which starts the heartbeats. Two more events therefore start that recovery:

1. The connection breaks. That counts as a failed heartbeat, so LMCache also gives up the lookups and transfers that it has lost.
   _held_blocks protects the blocks of those transfers.
2. The server refuses a transfer, as after it has dropped an idle engine. The next heartbeat then registers the engine. The
   server still counts as healthy, because LMCache would otherwise free blocks that other transfers may still be using.
"""

import logging
import math
import threading
import time
from collections.abc import Callable
from enum import Enum
from weakref import WeakKeyDictionary, WeakSet

from .._lmcache import MPFuture, MPHeartbeat, MPSchedulerAdapter, MPTransferContext, MPWorkerAdapter

_logger = logging.getLogger(__package__)
_health: WeakKeyDictionary[object, threading.Event] = WeakKeyDictionary()  # by connection; set while its server is healthy
_unsettled: WeakSet[threading.Event] = WeakSet()  # the connections that have broken since their rank's last step
_last_breaks: WeakKeyDictionary[threading.Event, float] = WeakKeyDictionary()
_refused: WeakSet[MPHeartbeat] = WeakSet()


def create_scheduler_adapter(original: Callable[..., None], adapter: MPSchedulerAdapter, *args: object, **kwargs: object) -> None:
    original(adapter, *args, **kwargs)
    for server, client in adapter.req_clients.items():
        _watch(client, adapter._health_events[server])


def create_worker_adapter(original: Callable[..., None], adapter: MPWorkerAdapter, *args: object, **kwargs: object) -> None:
    original(adapter, *args, **kwargs)
    adapter.kvctrl_server_url = kwargs.get("server_url")
    _watch(adapter.req_client, adapter._health_event)


def _watch(client: object, health: threading.Event) -> None:
    if connection := getattr(client, "_message_queue_client", None):
        _health[connection] = health
    elif channel := getattr(client, "_channel", None):
        was_ready = False

        def observe(state: Enum) -> None:
            nonlocal was_ready
            if was_ready and state.name != "READY":
                _record_break(health)
            was_ready = state.name == "READY"

        channel.subscribe(observe)


def uses_zmq(adapter: MPWorkerAdapter) -> bool:
    """The alternative is gRPC."""
    return hasattr(adapter.req_client, "_message_queue_client")


def cancel_streams(original: Callable[..., None], connection: object) -> None:
    """LMCache calls this when a connection over ZMQ breaks, or is closed."""
    original(connection)
    if health := _health.get(connection):
        _record_break(health)


def _record_break(health: threading.Event) -> None:
    if health.is_set():  # A proxy, or a server with the other transport, breaks each new connection too.
        _logger.warning("kvctrl-lmcache: the connection to the MP server has broken, so requests bypass it until it answers a heartbeat")
    _unsettled.add(health)
    health.clear()
    _last_breaks[health] = time.monotonic()  # No transfer begins after this time.


def close_queue(original: Callable[..., None], connection: object) -> None:
    _health.pop(connection, None)
    original(connection)


def last_break(adapter: MPWorkerAdapter) -> float:
    """Returns the time at which the rank's connection last broke."""
    return _last_breaks.get(adapter._health_event, -math.inf)


def create_recorded_event(original: Callable[..., object], adapter: MPWorkerAdapter) -> object:
    """LMCache records none for an unhealthy server. If that recovers before the step's last transfer, the engine crashes."""
    event = original(adapter)
    return adapter.transfer_ctx.create_recorded_event() if event is None else event


def check_transfers(original: Callable[..., object], adapter: MPWorkerAdapter, *args: object, **kwargs: object) -> object:
    transfers = [*adapter.store_futures.values(), *(future for future, _ in adapter.retrieve_futures.values())]
    if adapter._health_event in _unsettled:
        _unsettled.discard(adapter._health_event)
        if any(map(is_pending, transfers)):  # They may be lost, and LMCache gives them up only while the server is unhealthy.
            adapter._health_event.clear()
        adapter._ensure_heartbeat_started()  # Otherwise, the rank would recover only after its first load has failed.
    finished = original(adapter, *args, **kwargs)
    if adapter._heartbeat and any(map(_was_refused, transfers)):
        _refused.add(adapter._heartbeat)
    return finished


def is_pending(transfer: MPFuture) -> bool:
    try:
        return not transfer.query()
    except Exception:  # The transfer has failed, which the connector reports.
        return False


def _was_refused(transfer: MPFuture) -> bool:
    """Reports whether the server has failed without beginning to copy. The cause is unknown, but registering twice is harmless."""
    return transfer.result_ is False and getattr(transfer, "event_", True) is None


def run_heartbeat(original: Callable[..., object], heartbeat: MPHeartbeat) -> object:
    """If the registration fails, so does the next transfer, and another heartbeat tries again."""
    must_register = heartbeat in _refused and heartbeat._health_event.is_set()  # Otherwise, LMCache registers.
    began = time.monotonic()
    summary = original(heartbeat)
    if _last_breaks.get(heartbeat._health_event, -math.inf) >= began and heartbeat._health_event.is_set():
        _record_break(heartbeat._health_event)  # The response may be the last one of a server that is gone.
    if must_register and heartbeat._health_event.is_set():
        heartbeat._recover_callback()
        _refused.discard(heartbeat)
    return summary


def close_context(_original: object, context: MPTransferContext) -> None:
    """A registration replaces the context while a step may be using it. LMCache would also drop its device, and crash that step."""
    context._mark_closed()
