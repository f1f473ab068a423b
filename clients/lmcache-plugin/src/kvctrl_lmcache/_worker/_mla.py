"""Decides which ranks of an MLA engine store chunks, and gives lookups and commands to all that do.

All tensor-parallel ranks of such a model have the same KV cache, so by default only the first stores it. Without
save_only_first_rank, each rank does, but LMCache still lets the first one answer for all. The others then evict what it promises.
"""

from collections.abc import Callable

from .._lmcache import Config, ParallelConfig, VllmConfig


def choose_storing_ranks(config: Config, vllm_config: VllmConfig) -> None:
    """Turns save_only_first_rank off where it would save no memory, or cannot work. With it, a long hit can exhaust the GPU's memory."""
    extra, parallel = config.extra_config or {}, vllm_config.parallel_config
    if not vllm_config.model_config.use_mla or "save_only_first_rank" in extra:
        return
    is_needed = "first_rank_max_local_cpu_size" in extra or config.reserve_local_cpu_size  # LMCache ignores both without it.
    if parallel.pipeline_parallel_size > 1 or parallel.world_size == 1 and not is_needed:
        config.extra_config = extra | {"save_only_first_rank": False}


def include_all_ranks(config: Config, vllm_config: VllmConfig) -> None:
    extra, parallel = config.extra_config or {}, vllm_config.parallel_config
    if not vllm_config.model_config.use_mla or extra.get("save_only_first_rank", True):
        return
    config.lookup_server_worker_ids = list(range(parallel.world_size))
    config.lmcache_worker_ids = list(range(parallel.world_size))
    if parallel.pipeline_parallel_size > 1:  # Every stage would load the first one's layers from a remote store.
        config.extra_config = extra | {"remote_enable_mla_worker_id_as0": False}


def align_with_stages(original: Callable[..., None], config: Config, parallel: ParallelConfig, use_mla: bool) -> None:
    """LMCache turns save_only_first_rank off here, and gives lookups to every rank."""
    original(config, parallel, use_mla)
    if use_mla and parallel.pipeline_parallel_size > 1:
        config.lmcache_worker_ids = list(range(parallel.world_size))
