"""Gives lookups and commands to every rank of an MLA engine that stores its own chunks.

All tensor-parallel ranks of such a model have the same KV cache, so by default only the first stores it. Without
save_only_first_rank, each rank does, but LMCache still lets the first one answer for all. The others then evict what it promises.
"""

from .._lmcache import Config, VllmConfig


def include_all_ranks(config: Config, vllm_config: VllmConfig) -> None:
    extra, parallel = config.extra_config or {}, vllm_config.parallel_config
    if not vllm_config.model_config.use_mla or extra.get("save_only_first_rank", True):
        return
    config.lookup_server_worker_ids = list(range(parallel.world_size))
    config.lmcache_worker_ids = list(range(parallel.world_size))
    if parallel.pipeline_parallel_size > 1:  # Every stage would load the first one's layers from a remote store.
        config.extra_config = extra | {"remote_enable_mla_worker_id_as0": False}
