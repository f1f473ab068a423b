"""Gives the chunks of a vLLM engine keys that only engines with the same shape of chunks compute.

Engines without the repair in _copies.py store corrupt chunks, and may share a remote store with this one. Engines that divide
their layers and heads differently cannot read each other's chunks either. The hashes stay the same, and so do events and lookups.
"""

from collections.abc import Callable

from .._lmcache import Key, Metadata, TokenDatabase


def model_name(metadata: Metadata) -> str:
    """Returns the model's name as it appears in an engine's keys."""
    if metadata.engine_id is None:  # Only vLLM sets it.
        return metadata.model_name
    return f"{metadata.model_name}.{'x'.join(map(str, metadata.kv_shape))}"


def make_key_by_hash(original: Callable[..., Key], database: TokenDatabase, *args: object, **kwargs: object) -> Key:
    key = original(database, *args, **kwargs)
    key.model_name = model_name(database.metadata)
    return key
