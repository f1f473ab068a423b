"""Fences the commands on the worker's socket, runs the clears of a prompt and of a disk, and passes everything else on to LMCache.

LMCache calls a command's function without awaiting it, so a long command would hold up the heartbeats. It does await its socket.

kvctrl sends a prompt's clear as a pin message with the suffix CLEAR on its location. In a clear message, an engine without this
module would ignore the tokens, and empty the whole location.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import msgspec

from .._cache import _clearing
from .._lmcache import DISK, Engine, Worker
from .._moves import _options
from . import _fence

CLEAR = ";clear"


@dataclass
class _Header(_fence.Fields, _options.Options):
    """The fields of a command that the plugin reads."""

    type: str = ""
    location: str = ""
    kvctrl_time_limit_ms: int = 30_000  # less than kvctrl's default deadline


class _CommandSocket:
    def __init__(self, protocol: ModuleType, worker: Worker) -> None:
        self._protocol, self._worker, self._socket = protocol, worker, worker.reply_socket
        self._fence = _fence.Fence(worker)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._socket, name)

    async def recv(self) -> bytes:
        """Returns the next request for LMCache. If the fence or a clear raises an exception, LMCache responds with its text."""
        while True:
            self._fence.finish()
            request: bytes = await self._socket.recv()
            header = msgspec.msgpack.decode(request, type=_Header)
            self._fence.admit(header)
            _options.remember(header)
            response = await self._run_clear(self._worker.lmcache_engine, header, request)
            if response is None:
                return request
            await self._socket.send(msgspec.msgpack.encode(response))

    async def _run_clear(self, engine: Engine, header: _Header, request: bytes) -> object:
        """Returns None for any other request."""
        seconds = header.kvctrl_time_limit_ms / 1000
        if header.type == "ClearWorkerMsg" and header.location == DISK:
            return self._protocol.ClearWorkerRetMsg(num_tokens=await _clearing.clear_disk(engine, seconds))
        if header.type == "PinWorkerMsg" and header.location.endswith(CLEAR):
            prompt = msgspec.msgpack.decode(request, type=self._protocol.PinWorkerMsg).tokens
            tokens = await _clearing.clear_prompt(engine, prompt, header.location.removesuffix(CLEAR), seconds)
            return self._protocol.PinWorkerRetMsg(num_tokens=tokens)
        return None


def handle_request(protocol: ModuleType, original: Callable[..., Awaitable[None]], worker: Worker) -> Awaitable[None]:
    worker.reply_socket = _CommandSocket(protocol, worker)
    return original(worker)
