"""Finds out when an MP server can no longer run the transfers whose responses are lost.

A broken connection proves nothing, because a stalled server resumes the work that it has accepted. There are two proofs:

1. The server responds to a later request. After a restart, the new server does.
2. Its machine keeps refusing connections to its port. A proxy accepts them, so a dead server behind one stalls its engines until it is back.
"""

import contextlib
import errno
import logging
import math
import socket
import threading
import time
from typing import Any
from urllib.parse import urlsplit

from .._lmcache import MPFuture, MPWorkerAdapter
from . import _recovery

PROBE_SECONDS = 0.5
RETRY_SECONDS = 10.0
SWEEP_CONNECTIONS = 48  # a multiple of the usual values of --max-gpu-workers, so later connections get the same threads as without them
SWEEP_SECONDS = 60.0
_NO_INSTANCE = 0  # A rank's ID is a random number of 63 bits.
_RECEIVE_ERRORS = {socket.AF_INET: (socket.IPPROTO_IP, 11), socket.AF_INET6: (socket.IPPROTO_IPV6, 25)}  # IP_RECVERR and IPV6_RECVERR

_logger = logging.getLogger(__package__)


def watch(adapter: MPWorkerAdapter) -> threading.Event:
    """Returns an event that is set when no transfer that the rank has sent so far can run. The thread ends then, or with the process."""
    has_ended = threading.Event()

    def run() -> None:
        while not has_ended.is_set():
            try:
                wait_for_proof(adapter)
                has_ended.set()
            except Exception:  # such as a lack of file descriptors. Without this thread, the engine would wait forever.
                _logger.exception("kvctrl-lmcache cannot ask the MP server about its transfers, and tries again")
                time.sleep(RETRY_SECONDS)

    threading.Thread(target=run, name="kvctrl-mp-outage", daemon=True).start()
    return has_ended


def wait_for_proof(adapter: MPWorkerAdapter) -> None:
    while _responds(adapter):
        if not _recovery.uses_zmq(adapter) or all_threads_respond(adapter):
            time.sleep(_recovery.SETTLE_SECONDS)  # The GPU still has to run the copies that the server has queued.
            return


def _responds(adapter: MPWorkerAdapter) -> bool:
    """Waits until the server has responded to a barrier, or returns False if it is gone."""
    sent, barrier, refused_since = time.monotonic(), send_barrier(adapter), math.inf
    while not _is_answered(adapter, barrier):
        now = time.monotonic()
        refused_since = min(refused_since, now) if refuses_connections(adapter.kvctrl_server_url) else math.inf
        if now >= refused_since + _recovery.SETTLE_SECONDS:  # A proxy that restarts refuses them for a moment.
            return False
        may_be_lost = barrier.query() or _recovery.last_break(adapter) >= sent
        if may_be_lost and now >= sent + _recovery.SETTLE_SECONDS and not _is_answered(adapter, barrier):
            sent, barrier = now, send_barrier(adapter)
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
    """Only a server that has restarted in another transfer mode responds with an error. gRPC's other errors can come from a proxy."""
    return bool(barrier.query()) and (barrier.exception_ is None or _recovery.uses_zmq(adapter) or "UNIMPLEMENTED" in str(barrier.exception_))


def refuses_connections(url: str) -> bool:
    """Reports whether nothing listens at a server's address."""
    target = urlsplit(url)
    if target.scheme in ("ipc", "grpc+unix"):
        root = "/" if target.scheme == "grpc+unix" and target.netloc else ""
        path = root + target.netloc + target.path
        return _is_refused(socket.AF_UNIX, "\0" + path[1:] if path.startswith("@") else path) is True
    try:
        addresses = socket.getaddrinfo(target.hostname, target.port, type=socket.SOCK_STREAM)
    except (OSError, ValueError):
        return False
    return {_is_refused(family, address) for family, _, _, _, address in addresses} - {None} == {True}


def _is_refused(family: socket.AddressFamily, address: str | tuple[object, ...]) -> bool | None:
    """Returns None if the machine cannot use this kind of address, as with ::1 in many containers."""
    try:
        probe = socket.socket(family)
    except OSError:
        return None
    with probe:
        probe.settimeout(PROBE_SECONDS)
        try:
            if family in _RECEIVE_ERRORS:
                probe.setsockopt(*_RECEIVE_ERRORS[family], 1)
            probe.connect(address)
        except (ConnectionRefusedError, FileNotFoundError):
            return family == socket.AF_UNIX or not _has_icmp_error(probe)
        except OSError as error:
            return None if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) else False
    return False


def _has_icmp_error(probe: socket.socket) -> bool:
    """A closed port resets the connection. ICMP comes from a firewall, as for a Kubernetes Service whose stalled server is not ready."""
    probe.setblocking(False)
    try:
        probe.recvmsg(0, 0, socket.MSG_ERRQUEUE)
    except OSError:
        return False
    return True
