"""Gives each data-parallel rank an instance ID and ports of its own.

LMCache chooses a worker's ports by a rank that is 0 in every data-parallel engine, so all but one fail to bind them.
"""

import logging

from .._lmcache import Config

WORKER_PORTS, P2P_PORTS = ("lmcache_worker_ports",), ("p2p_init_ports", "p2p_lookup_ports")

_logger = logging.getLogger(__package__)


def separate(config: Config, rank: int, local_rank: int, gpus: int) -> None:
    """Adapts the configuration for a rank with this many GPUs.

    A configuration that lists more ports than one rank needs is shared. Other ones keep their ID, because each rank may have its own.
    """
    if not config.enable_controller:
        return
    settings = WORKER_PORTS + (P2P_PORTS if config.enable_p2p else ())
    ranks = min(len(getattr(config, name) or ()) for name in settings) // gpus  # that the ports suffice for
    if local_rank >= max(ranks, 1):
        _logger.error("kvctrl-lmcache: data-parallel rank %d caches without kvctrl, because it has no ports of its own. "
                      "List one for each GPU of the node in %s", rank, ", ".join(settings))
        config.enable_controller = config.enable_p2p = False
    elif ranks > 1:
        config.lmcache_instance_id += f"-dp{rank}"
        first = rank % ranks * gpus  # If each rank has its own vllm serve, all local ranks are 0.
        for name in settings:
            setattr(config, name, getattr(config, name)[first:first + gpus])
