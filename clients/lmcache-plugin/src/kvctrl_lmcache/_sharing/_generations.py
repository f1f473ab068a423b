"""Keeps what vLLM has computed with old weights from being stored as the work of new ones.

Unless it is reset, vLLM's own cache keeps its blocks after an update of the weights or of an adapter, and so do running requests.
Those requests are therefore stale, and bypass LMCache. Later ones belong to a new generation, which is part of their block hashes.
"""

import copy
from collections.abc import Callable
from functools import partial

from .._lmcache import Request

Hasher = Callable[[Request], list[bytes]]


def is_stale(request: Request) -> bool:
    """So is a request whose adapter's files were unknown when it arrived."""
    return hasattr(request, "kvctrl_is_stale") or (request.lora_request is not None and not hasattr(request, "kvctrl_adapter"))


def mark_stale(request: Request) -> None:
    request.kvctrl_is_stale = True


def has_blocks(request: Request) -> bool:
    return request.num_computed_tokens > 0 or request.status.name == "WAITING_FOR_REMOTE_KVS"


def assign(request: Request, generation: str) -> None:
    """Gives a request that has no blocks yet the block hashes of this generation. The first one is empty, and keeps vLLM's hashes."""
    if generation and request._block_hasher is not None:
        request._block_hasher = partial(_hash_blocks, request._block_hasher, generation)
        request.block_hashes.clear()
        request.update_block_hashes()


def _hash_blocks(original: Hasher, generation: str, request: Request) -> list[bytes]:
    """Only the first hash covers the salt, and the others are chained to it."""
    if not request.block_hashes:
        request = copy.copy(request)
        request.cache_salt = f"{generation} {request.cache_salt or ''}"
    return original(request)
