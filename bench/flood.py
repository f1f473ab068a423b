"""A client that sends requests without waiting for the responses. It uses no HTTP library, which would take much of the CPU time
that the controller needs.
"""

import json
import os
import re
import selectors
import socket
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from controllers import Endpoint

TIMEOUT = 30  # After this many seconds, the client gives up on a request.
MAX_CONNECTIONS = 10_000
MAX_IDLE = 2048  # for each stream and replica
TICK = 0.002
OK, TIMED_OUT, CLOSED, NOT_SENT = "ok", "timed out", "connection closed", "not sent"
LENGTH = re.compile(rb"(?i)content-length: (\d+)")


@dataclass(frozen=True)
class Request:
    """The place of an encoded request in the client's file, from which the kernel sends it without a copy."""

    start: int
    end: int


@dataclass(frozen=True)
class Result:
    outcome: str  # OK, an error code, or what happened instead of a response
    sent: float
    ended: float


@dataclass
class Stream:
    """Requests of one kind. They are sent at a rate, or else one after another."""

    next_request: Callable[[], tuple[Endpoint, Request]]
    rate: float = 0
    results: list[Result] = field(default_factory=list)
    open: int = 0
    idle: dict[int, list[socket.socket]] = field(default_factory=dict)  # by port


def successes_per_second(streams: list[Stream], start: float, end: float) -> float:
    return sum(result.outcome == OK and start <= result.ended < end for stream in streams for result in stream.results) / (end - start)


@dataclass
class Call:
    stream: Stream
    port: int
    connection: socket.socket
    offset: int  # of the next byte to send
    end: int
    sent: float
    is_blocked: bool = False  # by a full socket
    response: bytes = b""


class Flood:
    """Runs streams of requests in one thread."""

    def __init__(self) -> None:
        self._selector = selectors.DefaultSelector()
        self._calls: dict[socket.socket, Call] = {}  # the oldest first
        self._file, path = tempfile.mkstemp()
        os.remove(path)
        self._file_size = 0

    def prepare(self, path: str, fields: dict[str, object]) -> Request:
        body = json.dumps(fields, separators=(",", ":"))
        head = f"POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
        start = self._file_size
        self._file_size += os.write(self._file, (head + body).encode())
        return Request(start, self._file_size)

    def run(self, seconds: float, *streams: Stream) -> tuple[float, float]:
        """Sends the streams' requests, and returns the times of the start and the end. Open requests continue in the next run."""
        start = time.monotonic()
        started = [0] * len(streams)
        while (now := time.monotonic()) < start + seconds:
            for i, stream in enumerate(streams):
                due = int(stream.rate * (now - start)) - started[i] if stream.rate else 1 - stream.open
                started[i] += due
                for _ in range(due):
                    self._begin(stream)
            self._poll()
        return start, now

    def finish(self, stream: Stream) -> None:
        """Waits until a stream has no open request."""
        while stream.open:
            self._poll()

    def close(self) -> None:
        for key in list(self._selector.get_map().values()):
            key.data.close()
        self._selector.close()
        os.close(self._file)

    def _poll(self) -> None:
        for key, events in self._selector.select(TICK):
            call = self._calls.get(key.data)
            if not call:
                self._disconnect(key.data)  # The controller has closed an idle connection.
            elif events & selectors.EVENT_READ:
                self._receive(call)
            else:
                self._send(call)
        while self._calls:
            oldest = next(iter(self._calls.values()))
            if time.monotonic() < oldest.sent + TIMEOUT:
                break
            self._end(oldest, TIMED_OUT)

    def _begin(self, stream: Stream) -> None:
        now = time.monotonic()
        if stream.open >= MAX_CONNECTIONS:
            stream.results.append(Result(NOT_SENT, now, now))
            return
        endpoint, request = stream.next_request()
        connection = self._connect(endpoint, stream.idle.setdefault(endpoint.rest, []))
        call = Call(stream, endpoint.rest, connection, request.start, request.end, now)
        stream.open += 1
        self._calls[connection] = call
        self._send(call)

    def _connect(self, endpoint: Endpoint, idle: list[socket.socket]) -> socket.socket:
        while idle:
            connection = idle.pop()
            if connection.fileno() >= 0:
                return connection
        connection = socket.socket()
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.connect_ex((endpoint.host, endpoint.rest))  # A failure shows at the first write.
        self._selector.register(connection, selectors.EVENT_READ, connection)
        return connection

    def _disconnect(self, connection: socket.socket) -> None:
        self._selector.unregister(connection)
        connection.close()

    def _send(self, call: Call) -> None:
        try:
            call.offset += os.sendfile(call.connection.fileno(), self._file, call.offset, call.end - call.offset)
        except BlockingIOError:
            pass
        except OSError:
            self._end(call, CLOSED)
            return
        if call.is_blocked != (call.offset < call.end):
            call.is_blocked = not call.is_blocked
            events = selectors.EVENT_READ | (selectors.EVENT_WRITE if call.is_blocked else 0)
            self._selector.modify(call.connection, events, call.connection)

    def _receive(self, call: Call) -> None:
        try:
            data = call.connection.recv(4096)
        except OSError:
            data = b""
        if not data:
            self._end(call, CLOSED)
            return
        call.response += data
        head, has_head, body = call.response.partition(b"\r\n\r\n")
        length = LENGTH.search(head)
        if not has_head or (length and len(body) < int(length[1])):
            return
        is_reusable = not call.is_blocked and b"connection: close" not in head.lower()
        self._end(call, outcome_of(head, body), is_reusable)

    def _end(self, call: Call, outcome: str, is_reusable: bool = False) -> None:
        del self._calls[call.connection]
        call.stream.open -= 1
        call.stream.results.append(Result(outcome, call.sent, time.monotonic()))
        idle = call.stream.idle[call.port]
        if is_reusable and len(idle) < MAX_IDLE:
            idle.append(call.connection)
        else:
            self._disconnect(call.connection)


def outcome_of(head: bytes, body: bytes) -> str:
    status = head[9:12].decode()
    if status == "200":
        return OK
    code = re.search(rb'"code":"(\w+)"', body)
    return code[1].decode() if code else status
