"""Gives each data-parallel rank an instance ID and ports of its own.

LMCache chooses a worker's ports by a rank that is 0 in every data-parallel engine, so all but one fail to bind them.
"""

import logging
import re
from collections.abc import Callable

from .._lmcache import Config, Connector, VllmConfig
from .._peers import _setting
from . import _mla

WORKER_PORTS, P2P_PORTS = ("lmcache_worker_ports",), ("p2p_init_ports", "p2p_lookup_ports")

_logger = logging.getLogger(__package__)


def apply_extra_config(original: Callable[..., None], connector: Connector, config: Config, vllm_config: VllmConfig) -> None:
    if getattr(config, "kvctrl_is_separated", False):
        return  # A scheduler and a worker in one process share their configuration.
    original(connector, config, vllm_config)
    _mla.include_all_ranks(config, vllm_config)
    # With a dense model, vLLM resets data_parallel_size and data_parallel_rank in every rank. Only this suffix remains.
    if match := re.search(r"_dp(\d+)$", vllm_config.kv_transfer_config.engine_id or ""):
        parallel = vllm_config.parallel_config
        separate(config, int(match[1]), parallel.data_parallel_rank_local or 0, parallel.world_size)
        config.kvctrl_is_separated = True
    _setting.replace_async_loading(config, vllm_config)  # A rank without ports has lost enable_p2p by now.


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
