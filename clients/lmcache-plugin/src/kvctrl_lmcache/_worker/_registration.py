"""Repeats a worker's registration until the controller accepts it.

LMCache tries once. After 30 s without a response, the worker sends no events and serves no commands until the engine restarts.
Its events wait in its queue during the attempts, so the index later gets all chunks.
"""

import asyncio
import logging
import secrets
import weakref
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from .._lmcache import Worker
from . import _departure

RETRY_SECONDS = 1.0  # after an error, usually a timeout
REFUSAL_SECONDS = 5.0

_logger = logging.getLogger(__package__)
_registered: weakref.WeakSet[Worker] = weakref.WeakSet()
_id: ContextVar[int] = ContextVar("registration", default=0)


def create_message(message_type: Callable[..., object], **fields: object) -> object:
    """All attempts of a worker have one ID, so that the controller does not take a delayed one for a restart, and drop its keys."""
    return message_type(**fields, kvctrl_registration=_id.get())


async def register(original: Callable[..., Awaitable[None]], worker: Worker) -> None:
    _id.set(1 + secrets.randbelow(2**63 - 1))  # vLLM seeds the module random.
    while not _departure.has_departed(worker):
        try:
            await original(worker)
            reason, pause = "the controller has refused it", REFUSAL_SECONDS
        except Exception as error:
            reason, pause = repr(error), RETRY_SECONDS
        if worker in _registered:
            return
        _logger.warning("kvctrl-lmcache: the registration at %s has failed (%s), and will be repeated", worker.controller_rep_url, reason)
        await asyncio.sleep(pause)
        # The old socket may lead to a lost machine, or still hold the request.
        worker._recreate_req_socket()


def process_register_response(original: Callable[..., None], worker: Worker, response: object) -> None:
    """LMCache calls this only if the controller has accepted the registration, and otherwise continues without heartbeats."""
    original(worker, response)
    _registered.add(worker)
