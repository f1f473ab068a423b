"""Replaces enable_async_loading with the plugin's reads from peers.

With that setting, LMCache releases every loaded page twice, which crashes the engine or gives it another prompt's KV cache.
"""

import logging

from .._lmcache import CPU, Config, VllmConfig

# Reads need whole chunks with chained hashes, and lookups that go through the ranks.
CONFLICTS = "use_layerwise", "enable_blending", "enable_scheduler_bypass_lookup", "external_lookup_client"

_logger = logging.getLogger(__package__)


def replace_async_loading(config: Config, vllm_config: VllmConfig) -> None:
    if not config.enable_async_loading:
        return
    obstacle = _obstacle(config, vllm_config)
    config.enable_async_loading = False
    config.kvctrl_reads_peers = obstacle is None
    _logger.warning("kvctrl-lmcache has turned off LMCache's asynchronous loading, which gives wrong answers. %s",
                    f"The engine does not read from peers, because {obstacle}" if obstacle else "The plugin reads from peers instead")


def reads_peers(config: Config) -> bool:
    return getattr(config, "kvctrl_reads_peers", False)


def _obstacle(config: Config, vllm_config: VllmConfig) -> str | None:
    for name in "enable_p2p", "local_cpu":
        if not getattr(config, name):
            return f"{name} is off"
    if config.retrieve_locations and CPU not in config.retrieve_locations:
        return f"retrieve_locations omits {CPU}"
    # Such a rank would not read what the others promise. With MLA, either all ranks are listed, or only the first stores.
    ranks = set(config.lookup_server_worker_ids or ())
    if ranks and len(ranks) < vllm_config.parallel_config.world_size and not vllm_config.model_config.use_mla:
        return "lookup_server_worker_ids omits a rank"
    return next((f"{name} is set" for name in CONFLICTS if getattr(config, name)), None)
