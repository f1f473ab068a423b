"""Fences the commands on the worker's socket, runs pins and the clears of a prompt and of a disk, and passes the rest on to LMCache.

LMCache calls a command's function without awaiting it, so a long command would hold up the heartbeats. It does await its socket.

kvctrl sends a prompt's clear as a pin message with the suffix CLEAR on its location. In a clear message, an engine without this
module would ignore the tokens, and empty the whole location.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from .._cache import _clearing, _pins
from .._lmcache import CPU, DISK, Engine, Worker
from .._moves import _options
from .._restarts import _keeper
from . import _fence

CLEAR = ";clear"


@dataclass
class _Header(_fence.Fields, _options.Options):
    """The fields of a command that the plugin reads."""

    type: str = ""
    location: str = ""
    kvctrl_time_limit_ms: int = 30_000  # less than kvctrl's default deadline


@dataclass
class _Pin:
    worker_event_id: str
    tokens: list[int]


class _CommandSocket:
    def __init__(self, worker: Worker) -> None:
        self._worker, self._socket = worker, worker.reply_socket
        self._fence = _fence.Fence(worker)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    async def recv(self) -> bytes:
        """Returns the next request for LMCache. If the fence or a command raises an exception, LMCache responds with its text."""
        while True:
            self._fence.finish()
            request: bytes = await self._socket.recv()
            header = msgspec.msgpack.decode(request, type=_Header)
            self._fence.admit(header)
            _options.remember(header)
            response = await self._run(self._worker.lmcache_engine, header, request)
            if response is None:
                return request
            await self._socket.send(msgspec.msgpack.encode(response))

    async def _run(self, engine: Engine, header: _Header, request: bytes) -> object:
        """Returns None for a command that is left to LMCache."""
        seconds = header.kvctrl_time_limit_ms / 1000
        if header.type == "ClearWorkerMsg" and header.location == DISK:
            return {"type": "ClearWorkerRetMsg", "num_tokens": await _clearing.clear_disk(engine, seconds)}
        if header.type != "PinWorkerMsg":
            return None
        pin = msgspec.msgpack.decode(request, type=_Pin)
        response: _pins.Response | None
        if header.location.endswith(CLEAR):
            response = _pins.Response(await _clearing.clear_prompt(engine, pin.tokens, header.location.removesuffix(CLEAR), seconds))
        else:
            response = _pins.run(engine, pin.tokens, header.location, pin.worker_event_id)
            if not header.location.startswith(CPU) and _pins.LIST not in header.location and (keeper := _keeper.of(engine)):
                await asyncio.to_thread(keeper.save_pins)
        return response and {"type": "PinWorkerRetMsg", **asdict(response)}


def handle_request(original: Callable[..., Awaitable[None]], worker: Worker) -> Awaitable[None]:
    worker.reply_socket = _CommandSocket(worker)
    return original(worker)
