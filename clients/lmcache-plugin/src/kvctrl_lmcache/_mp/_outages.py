"""Finds out when an MP server can no longer run the transfers whose responses are lost.

A broken connection proves nothing, because a stalled server resumes the work that it has accepted. Nor does a closed port, which may be
a Service's, a proxy's, or that of a server that is still shutting down. The only proof is a response: the server's to a later request,
or one that only another process can give, such as a refusal of the engine's key or a greeting in the other transport.
"""

import contextlib
import logging
import re
import socket
import threading
import time
from typing import Any
from urllib.parse import urlsplit

from .._lmcache import MPFuture, MPWorkerAdapter
from . import _recovery

PROBE_SECONDS = 0.5
RESEND_SECONDS = 2.0
RETRY_SECONDS = 10.0
SWEEP_CONNECTIONS = 48  # a multiple of the usual values of --max-gpu-workers, so later connections get the same threads as without them
SWEEP_SECONDS = 60.0
_NO_INSTANCE = 0  # A rank's ID is a random number of 63 bits.
SETTLE_SECONDS = 2.0  # for the GPU to run the copies that a server has queued

# The errors of gRPC that come from a server. The others can also be the client's or a proxy's, as can any that stands for an HTTP status.
_SERVER_ERROR = re.compile(r"\b(UNAUTHENTICATED|UNIMPLEMENTED|INVALID_ARGUMENT|FAILED_PRECONDITION|NOT_FOUND|Exception (calling|deserializing))\b")
_HTTP_ERROR = "Received http2 header with status"

# What a server sends first: the signature of ZMTP, or the header of HTTP/2's SETTINGS frame.
_ZMQ_GREETING, _GRPC_GREETING = re.compile(rb"\xff.{8}\x7f", re.DOTALL), re.compile(rb"\x00\x00.\x04\x00{5}", re.DOTALL)

_logger = logging.getLogger(__package__)


def watch(adapter: MPWorkerAdapter) -> threading.Event:
    """Returns an event that is set when no transfer that the rank has sent so far can run. The thread ends then, or with the process."""
    has_ended = threading.Event()

    def run() -> None:
        while not has_ended.is_set():
            try:
                wait_for_proof(adapter)
                has_ended.set()
            except Exception:  # such as a lack of file descriptors. Without this thread, the engine would never get its blocks back.
                _logger.exception("kvctrl-lmcache cannot ask the MP server about its transfers, and tries again")
                time.sleep(RETRY_SECONDS)

    threading.Thread(target=run, name="kvctrl-mp-outage", daemon=True).start()
    return has_ended


def wait_for_proof(adapter: MPWorkerAdapter) -> None:
    while _responds(adapter) and _recovery.uses_zmq(adapter) and not all_threads_respond(adapter):
        pass
    time.sleep(SETTLE_SECONDS)


def _responds(adapter: MPWorkerAdapter) -> bool:
    """Waits until the server has responded to a barrier, or returns False if its successor cannot understand one."""
    sent, barrier = time.monotonic(), send_barrier(adapter)
    while not _is_answered(adapter, barrier):
        if has_other_transport(adapter):
            return False
        may_be_lost = barrier.query() or _recovery.last_break(adapter) >= sent
        if may_be_lost and time.monotonic() >= sent + RESEND_SECONDS and not _is_answered(adapter, barrier):
            sent, barrier = time.monotonic(), send_barrier(adapter)
        time.sleep(PROBE_SECONDS)
    return True


def all_threads_respond(adapter: MPWorkerAdapter) -> bool:
    """Over ZMQ, each new connection gets the next of the server's threads, so only many of them reach that of the broken one."""
    began, queue = time.monotonic(), adapter.req_client._message_queue_client
    with type(queue.ctx)() as context, contextlib.ExitStack() as connections:
        context.linger = 0
        barriers = []
        for _ in range(SWEEP_CONNECTIONS):
            client = type(adapter.req_client)(type(queue)(adapter.kvctrl_server_url, context))
            barriers.append(send_barrier(adapter, connections.enter_context(contextlib.closing(client))))
        while not all(barrier.query() for barrier in barriers):
            if _recovery.last_break(adapter) >= began or time.monotonic() >= began + SWEEP_SECONDS:
                return False
            time.sleep(PROBE_SECONDS)
    return True


def send_barrier(adapter: MPWorkerAdapter, client: Any = None) -> MPFuture:
    """Sends a request that the server handles after the client's earlier transfers, because one thread handles them all in order.

    The server rejects an unknown rank's store before it touches the GPU, so it responds even if every other transfer fails.
    """
    return (client or adapter.req_client).store(adapter._create_key(b"", 0, 0, request_id="kvctrl-barrier"), _NO_INSTANCE, [], b"")


def _is_answered(adapter: MPWorkerAdapter, barrier: MPFuture) -> bool:
    """A server responds with an error only if it has restarted with another key, version or transfer mode."""
    if not barrier.query():
        return False
    error = str(barrier.exception_)
    return barrier.exception_ is None or _recovery.uses_zmq(adapter) or (bool(_SERVER_ERROR.search(error)) and _HTTP_ERROR not in error)


def has_other_transport(adapter: MPWorkerAdapter) -> bool:
    """Reports whether a server with the other transport has taken the address, as after an upgrade to LMCache 0.6.0.

    It sends nothing, because a service mesh would answer a greeting of HTTP/2 itself.
    """
    address = urlsplit(adapter.kvctrl_server_url)
    if address.scheme not in ("tcp", "grpc") or not address.port:
        return False
    try:
        with socket.create_connection((address.hostname, address.port), PROBE_SECONDS) as connection:
            greeting = connection.recv(10)
    except OSError:
        return False
    return bool((_GRPC_GREETING if _recovery.uses_zmq(adapter) else _ZMQ_GREETING).match(greeting))
