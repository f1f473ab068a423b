"""Gives an engine without PYTHONHASHSEED the keys that it would have with PYTHONHASHSEED=0.

LMCache begins each chain of hashes with the hash of a seed. Without that variable, the result is random in each process, so neither
kvctrl nor a peer could find a chunk. The rest of the chain hashes only numbers, which the variable does not affect.
"""

import os
from collections.abc import Callable
from typing import Any

from .._lmcache import Config, Metadata, TokenDatabase

VARIABLE, SEED = "PYTHONHASHSEED", "0"
BUILTIN_HASH_OF_SEED = 5313149338359954478  # hash("0") with that seed, which only a starting interpreter can take


def create_database(module: Any, original: Callable[..., None], database: TokenDatabase, config: Config | None = None,
                    metadata: Metadata | None = None) -> None:
    """vLLM has a fixed seed of its own for SHA-256, and other programs begin their chains with 0."""
    if config is None and (first_hash := module.NONE_HASH):  # enable_chunk_statistics would replace the engine's.
        original(database, config, metadata)
        module.NONE_HASH = first_hash
        return
    is_vllm = metadata is not None and metadata.engine_id is not None
    if VARIABLE in os.environ or config is None or not is_vllm or config.pre_caching_hash_algorithm.startswith("sha256"):
        return original(database, config, metadata)
    os.environ[VARIABLE] = SEED
    try:
        original(database, config, metadata)
    finally:
        del os.environ[VARIABLE]
    if database.hash_func is hash:
        module.NONE_HASH = BUILTIN_HASH_OF_SEED
