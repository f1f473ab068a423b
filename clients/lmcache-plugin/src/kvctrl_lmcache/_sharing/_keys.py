"""Gives the chunks of a vLLM engine keys that only engines with the same model path, settings and shape of chunks compute.

Any other engine that uses the same remote store would get wrong answers from them, and one without the repair in _copies.py stores
corrupt chunks. The hashes stay the same, and so do events and lookups. Any change here makes remote stores start cold.
"""

import functools
import re
from collections.abc import Callable

from .._lmcache import Key, Metadata, TokenDatabase
from . import _weights

# LMCache's cache server limits a key to 150 bytes, and its other parts can take 84. File systems have limits too.
PATH_LENGTH = 48

_settings = ""  # of this process's engine, which gets no request before they are known


def set_settings(digest: str) -> None:
    global _settings
    _settings = digest


def model_name(metadata: Metadata) -> str:
    """Returns the model's name as it appears in an engine's keys."""
    if metadata.engine_id is None:  # Only vLLM sets it.
        return metadata.model_name
    return _name(metadata.model_name, tuple(metadata.kv_shape), _settings)


@functools.cache
def _name(path: str, shape: tuple[int, ...], settings: str) -> str:
    """Keeps the end of the path for people who look at a store. LMCache would take an @ in it for a separator."""
    label = re.sub(r"[^\w./-]", "_", path[-PATH_LENGTH:], flags=re.ASCII)
    return f"{label}.{_weights.digest([path, shape, settings])}"


def make_key_by_hash(original: Callable[..., Key], database: TokenDatabase, *args: object, **kwargs: object) -> Key:
    key = original(database, *args, **kwargs)
    key.model_name = model_name(database.metadata)
    return key
