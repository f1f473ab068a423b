"""Completes LMCache's configuration with what follows from vLLM's. Where the user has chosen a value, it stays."""

import re
from collections.abc import Callable

from .._lmcache import Config, Connector, VllmConfig
from .._peers import _setting
from . import _data_parallel, _mla

INVENTED_ID = re.compile(r"lmcache\w*_[0-9a-f]{32}")  # LMCache's default, which differs in each process
RANDOM_ENGINE_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")  # how vLLM's default begins


def apply_extra_config(original: Callable[..., None], connector: Connector, config: Config, vllm_config: VllmConfig) -> None:
    if getattr(config, "kvctrl_is_separated", False):
        return  # A scheduler and a worker in one process share their configuration.
    original(connector, config, vllm_config)
    has_id = not INVENTED_ID.fullmatch(config.lmcache_instance_id)
    engine_id = vllm_config.kv_transfer_config.engine_id or ""  # vLLM gives all ranks the same.
    _mla.choose_storing_ranks(config, vllm_config)
    _mla.include_all_ranks(config, vllm_config)
    # With a dense model, vLLM resets data_parallel_size and data_parallel_rank in every rank. Only this suffix remains.
    if match := re.search(r"_dp(\d+)$", engine_id):
        parallel = vllm_config.parallel_config
        _data_parallel.separate(config, int(match[1]), parallel.data_parallel_rank_local or 0, parallel.world_size)
        config.kvctrl_is_separated = True
        engine_id = f"{engine_id[:match.start()]}-dp{match[1]}"
    # Replicas can share an engine_id that the user has chosen. A single rank then keeps LMCache's ID, which is unique.
    if not has_id and (RANDOM_ENGINE_ID.match(engine_id) or vllm_config.parallel_config.world_size > 1):
        config.lmcache_instance_id = f"vllm-{engine_id}"
    _setting.replace_async_loading(config, vllm_config)  # A rank without ports has lost enable_p2p by now.
