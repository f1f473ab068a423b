"""Refuses to serve if LMCache has failed to start.

LMCache only logs the error, and never tries again. The engine then caches nothing and may never register, and every request waits
for a lookup to time out. A controller or a remote store that is down does not make the start fail, because LMCache connects later.
"""

import logging
import re

from .._lmcache import Config, Connector, Metadata
from ._data_parallel import P2P_PORTS

_logger = logging.getLogger(__package__)


def check(connector: Connector) -> None:
    if not connector._manager._init_failed:
        return
    reason = _missing_p2p_ports(connector.config, connector.lmcache_engine_metadata) or _last_error(connector._manager._init_failed_reason)
    message = f"kvctrl-lmcache: this engine would serve without a cache, because LMCache has failed to start: {reason}"
    _logger.error(message)  # LMCache's shutdown can abort the process before vLLM prints the error.
    raise ValueError(message)


def _missing_p2p_ports(config: Config, metadata: Metadata | None) -> str | None:
    """LMCache reports these only as an IndexError."""
    if not config.enable_p2p or metadata is None:
        return None
    ranks = max(config.get_lmcache_worker_ids(metadata.use_mla, metadata.world_size)) + 1
    if short := [name for name in P2P_PORTS if len(getattr(config, name) or ()) < ranks]:
        return f"each tensor or pipeline rank needs its own ports, so list {ranks} in {' and in '.join(short)}"
    return None


def _last_error(traceback: str) -> str:
    """Returns what follows the last frame of a traceback."""
    error = re.split(r'(?m)^  File ".*\n(?:    .*\n)*', traceback)[-1]
    return " ".join(error.split())
