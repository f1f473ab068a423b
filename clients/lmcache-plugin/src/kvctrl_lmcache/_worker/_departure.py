"""Delivers a worker's deregistration, so that an engine that is stopped does not look like one that has crashed.

LMCache queues the message, but stops its event loop and closes its socket before the message is sent. vLLM rarely lets it
get that far: its own connector does not shut LMCache down, and by default it kills its engine process right after SIGTERM.

The deregistration must be the worker's last message, because a later event or heartbeat would register it again.
"""

import asyncio
import logging
import time
import weakref
from collections.abc import Awaitable, Callable
from typing import cast

import msgspec
import zmq

from .._cache import _directories
from .._lmcache import DISK, Connector, DiskBackend, VllmConnector, Worker

HEARTBEAT_SECONDS = 1.0  # for the response to a heartbeat that is under way
DELIVERY_SECONDS = 3.0  # in total, so that an engine also stops without a controller

_logger = logging.getLogger(__name__)
_departed: weakref.WeakSet[Worker] = weakref.WeakSet()
_awaiting_response: weakref.WeakSet[Worker] = weakref.WeakSet()  # to a heartbeat


def has_departed(worker: Worker) -> bool:
    return worker in _departed


def put_msg(deregistration: type, original: Callable[..., None], worker: Worker, message: object) -> None:
    """Queues a message. A deregistration is sent at once instead, and only the first time."""
    if not isinstance(message, deregistration):
        original(worker, message)
    elif worker not in _departed:
        _departed.add(worker)
        try:
            _deliver(worker, message)
        except Exception as error:  # The shutdown must go on.
            _logger.warning("kvctrl-lmcache cannot deregister this engine, so the controller will report it as lost: %r", error)


def _deliver(worker: Worker, message: object) -> None:
    """Returns when libzmq has written the message. It uses the socket of the events, so it cannot overtake them."""
    deadline = time.monotonic() + DELIVERY_SECONDS
    sent = asyncio.run_coroutine_threadsafe(_send(worker, message), worker.loop).result(DELIVERY_SECONDS)
    sent.wait(max(deadline - time.monotonic(), 0))


async def _send(worker: Worker, message: object) -> zmq.MessageTracker:
    deadline = time.monotonic() + HEARTBEAT_SECONDS
    while worker in _awaiting_response and time.monotonic() < deadline:  # Heartbeats have their own connection.
        await asyncio.sleep(0.01)
    frame = zmq.Frame(msgspec.msgpack.encode(message), copy=False, track=True)
    await worker.push_socket.send(frame, copy=False)
    return zmq.MessageTracker(frame)


async def batched_get_msg(original: Callable[..., Awaitable[list[object]]], worker: Worker, *args: object) -> list[object]:
    """Returns the next events to send, and never returns after the deregistration."""
    while True:
        events = await original(worker, *args)
        if worker not in _departed:
            return events


async def send_heartbeat_msg(no_commands: Callable[[], object], original: Callable[..., Awaitable[object]], worker: Worker,
                             heartbeat: object) -> object:
    if worker in _departed:
        return no_commands()
    _awaiting_response.add(worker)
    try:
        return await original(worker, heartbeat)
    finally:
        _awaiting_response.discard(worker)


def shutdown(original: Callable[..., None], connector: Connector) -> None:
    """Leaves first, because LMCache closes its worker and its disk last, and the process may not live that long."""
    _leave(connector)
    original(connector)


def shutdown_vllm_connector(original: Callable[..., None], connector: VllmConnector) -> None:
    _leave(connector._lmcache_engine)
    original(connector)


def _leave(connector: Connector) -> None:
    engine = connector.lmcache_engine
    if engine and engine.lmcache_worker:
        engine.lmcache_worker.deregister()
    if engine and engine.storage_manager and (disk := engine.storage_manager.storage_backends.get(DISK)) is not None:
        _directories.release(cast(DiskBackend, disk))
