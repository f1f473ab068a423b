"""Keeps a decompressed chunk, and everything that is computed on top of it, on the engine that was told to compress.

Such a chunk has a mark, which only a move takes along. It is never lent, and exists only in the CPU cache. A request that loads one
stores nothing, and shares blocks in vLLM's own cache only with other such requests. Once the chunk has been deleted, no request
finds those blocks, so nothing else has to be removed.
"""

import uuid

from .._lmcache import Config, Request
from .._sharing import _generations
from ._notes import Notes

NOTE = "lossy"  # the token at which the last lossy chunk of a lookup's hit ends
# With these settings, the scheduler does not ask the ranks, and so cannot learn what a request will load.
CONFLICTS = "enable_scheduler_bypass_lookup", "external_lookup_client"

_generation = uuid.uuid4().hex  # It is random, so that no client's salt can match it.


def check_supported(config: Config) -> None:
    for name in CONFLICTS:
        if getattr(config, name):
            raise RuntimeError(f"an engine with {name} cannot keep lossy chunks apart from exact ones")


def record_hit(request: Request, notes: list[Notes]) -> None:
    request.kvctrl_lossy_end = max((rank.get(NOTE, 0) for rank in notes), default=0)


def admit_load(request: Request, computed_tokens: int, tokens: int) -> int | None:
    """Returns how many tokens a request may load after those that vLLM has, or None if vLLM must first search its own cache again."""
    if getattr(request, "kvctrl_lossy_end", 0) <= computed_tokens or is_affected(request):
        return tokens
    if any(map((request.kv_transfer_params or {}).get, ("do_remote_decode", "disagg_spec"))):
        return 0  # A prefiller would send the result to another engine.
    request.kvctrl_is_lossy = True
    _generations.assign(request, _generation)
    return None


def is_affected(request: Request) -> bool:
    return hasattr(request, "kvctrl_is_lossy")
