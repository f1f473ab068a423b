"""Refuses to start an engine that has too few ports for its ranks.

LMCache only logs the error. The engine then caches nothing and never registers, and every request waits for a lookup to time out.
"""

import logging

from .._lmcache import Config, Metadata
from ._data_parallel import P2P_PORTS, WORKER_PORTS

_logger = logging.getLogger(__package__)


def check_ports(config: Config, metadata: Metadata | None) -> None:
    if not config.enable_controller or metadata is None:
        return
    ranks = config.get_lmcache_worker_ids(metadata.use_mla, metadata.world_size)  # With MLA, only the first has a worker.
    needed = dict.fromkeys(WORKER_PORTS, len(ranks))
    if config.enable_p2p:
        needed |= dict.fromkeys(P2P_PORTS, max(ranks) + 1)  # LMCache indexes these by rank.
    if missing := [f"{count} in {name}" for name, count in needed.items() if len(getattr(config, name) or ()) < count]:
        message = f"kvctrl-lmcache: this engine has too few ports. Each tensor or pipeline rank needs its own, so list {', '.join(missing)}."
        _logger.error(message)  # LMCache's shutdown can abort the process before vLLM prints the error.
        raise ValueError(message)
