"""Refuses to serve if LMCache has failed to start or has unsafe settings, and fails the health check while it has paused its cache.

LMCache only logs a failed start, and never tries again. The engine then caches nothing and may never register, and every request waits
for a lookup to time out. A controller or a remote store that is down does not make the start fail, because LMCache connects later.
"""

import os
import re
from collections.abc import Callable

from .._gpu import _layers
from .._lmcache import Config, Connector, Engine, Metadata
from .._refusals import refuse
from ._data_parallel import P2P_PORTS

# The names of vLLM's specs, and since 0.36 of its managers, that free blocks while their request runs begin with one of these.
_WINDOWS = "SlidingWindow", "ChunkedLocalAttention", "RSWA"


def check(connector: Connector) -> None:
    if not connector._manager._init_failed:
        return
    reason = _missing_p2p_ports(connector.config, connector.lmcache_engine_metadata) or _last_error(connector._manager._init_failed_reason)
    refuse(f"this engine would serve without a cache, because LMCache has failed to start: {reason}")


def check_disaggregation(connector: Connector) -> None:
    """A prefiller sends a prompt from its first token, even if vLLM has already freed and reused the blocks before a window."""
    if not connector.config.enable_pd:
        return
    kinds: list[type] = [type(spec) for spec in _layers.specs(connector._parent).values()]
    kinds += [getattr(group, "manager_cls", object) for group in connector._parent._kv_cache_config.kv_cache_groups]
    if any(base.__name__.startswith(_WINDOWS) for kind in kinds for base in kind.__mro__):
        refuse("enable_pd gives wrong answers with this model, because vLLM frees the blocks before its sliding window, and a prefiller "
               "would still send them. Remove enable_pd from lmcache.yaml, and connect prefillers and decoders with vLLM's NixlConnector")


def health(original: Callable[..., int], engine: Engine) -> int:
    """LMCache checks only its memory, although it bypasses even that while its remote store fails."""
    if engine.is_healthy():
        return original(engine)
    if engine._init_failed:
        raise RuntimeError("LMCache has failed to start")
    scheme = re.match(r"[\w+-]+://", engine.config.remote_url or "")  # The rest can contain a password.
    store = f"the {scheme[0]} store in remote_url" if scheme else "its remote store"
    # kvctrl matches "LMCache has paused its cache", so do not reword it.
    raise RuntimeError(f"LMCache has paused its cache, because {store} is down, or LMCache has no connector or client package for it")


def _missing_p2p_ports(config: Config, metadata: Metadata | None) -> str | None:
    """LMCache reports these only as an IndexError."""
    if not config.enable_p2p or metadata is None:
        return None
    ranks = max(config.get_lmcache_worker_ids(metadata.use_mla, metadata.world_size)) + 1
    if short := [name for name in P2P_PORTS if len(getattr(config, name) or ()) < ranks]:
        return f"each tensor or pipeline rank needs its own ports, so list {ranks} in {' and in '.join(short)}"
    return None


def _last_error(traceback: str) -> str:
    """Returns what follows the last frame of a traceback. To an error without a message, it adds the statement that has failed."""
    frames = list(re.finditer(r'(?m)^  File "(?P<file>.*)", line (?P<line>\d+).*\n(?P<source>(?:    .*\n)*)', traceback))
    if not frames:
        return " ".join(traceback.split())
    frame = frames[-1]
    error = " ".join(traceback[frame.end():].split())
    if " " in error:
        return error
    statement = " ".join(word for word in frame["source"].split() if word.strip("^~"))
    return f"{error} at line {frame['line']} of {os.path.basename(frame['file'])}: {statement}".removesuffix(": ")
