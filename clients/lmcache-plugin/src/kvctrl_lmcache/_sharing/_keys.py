"""Makes the keys of a vLLM engine's chunks. Only the model's name changes, so events and lookups stay the same.

An engine's own keys cover the model's path, its basic settings and the shape of a chunk, and set it apart from an engine without the
repair in _copies.py. They are short-lived, and travel only in moves and reads, which compare the engines first. A remote store outlives
the engine, so at its border, a key also gets the identity of the weights and of the adapter. Any change here makes such stores start cold.
"""

import copy
import functools
import re
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from typing import Any

from .._cache import _lookups
from .._hooks import wrap
from .._lmcache import OWN_BACKENDS, Key, Metadata, TokenDatabase
from . import _labels, _weights

# LMCache's cache server limits a key to 150 bytes, and its other parts can take 84. File systems have limits too.
PATH_LENGTH = 48
# The methods of StorageBackendInterface that take a key, or a list of them.
KEYED_METHODS = ("contains", "batched_contains", "batched_async_contains", "exists_in_put_tasks", "batched_submit_put_task",
                 "async_batched_submit_put_task", "get_blocking", "get_non_blocking", "batched_get_blocking", "batched_get_non_blocking",
                 "pin", "unpin", "remove", "batched_remove")

_settings = _shared = ""  # of this process's engine, which gets no request before they are known
_is_asking_store: ContextVar[bool] = ContextVar("is_asking_store", default=False)


def set_identity(identity: _weights.Identity) -> None:
    global _settings, _shared
    _settings, _shared = identity.settings, identity.shared


def model_name(metadata: Metadata) -> str:
    """Returns the model's name as it appears in an engine's own keys."""
    if metadata.engine_id is None:  # Only vLLM sets it.
        return metadata.model_name
    return _name(metadata.model_name, tuple(metadata.kv_shape), _settings)


@functools.lru_cache(1024)
def _name(path: str, shape: tuple[int, ...], *identity: str) -> str:
    """Keeps the end of the path for people who look at a store. LMCache would take an @ in it for a separator."""
    label = re.sub(r"[^\w./-]", "_", path[-PATH_LENGTH:], flags=re.ASCII)
    return f"{label}.{_weights.digest([path, shape, *identity])}"


def make_key_by_hash(original: Callable[..., Key], database: TokenDatabase, *args: object, **kwargs: object) -> Key:
    key = original(database, *args, **kwargs)
    key.model_name = model_name(database.metadata)
    _labels.restore(key)
    return shared_key(database.metadata, key) if _is_asking_store.get() else key


def shared_key(metadata: Metadata, key: Key, model: str | None = None) -> Key:
    """model is an Identity.shared, by default that of the engine's current weights."""
    adapter = (key.request_configs or {}).get(_labels.FILES, "")
    shared = copy.copy(key)
    shared.model_name = _name(metadata.model_name, tuple(metadata.kv_shape), model or _shared, str(adapter))
    return shared


def create_backends(original: Callable[..., Mapping[str, object]], config: object, metadata: Metadata, *args: object,
                    **kwargs: object) -> Mapping[str, object]:
    """Has each shared store translate the keys that it is given."""
    backends = original(config, metadata, *args, **kwargs)
    for name in backends.keys() - OWN_BACKENDS if metadata.engine_id is not None else ():
        for method in KEYED_METHODS:
            if hasattr(backends[name], method):
                setattr(backends[name], method, wrap(getattr(backends[name], method), functools.partial(_call_store, metadata)))
    return backends


def _call_store(metadata: Metadata, original: Callable[..., object], *args: object, **kwargs: object) -> object:
    """Leaves shared keys as they are, because a store's methods call each other."""
    own_name = model_name(metadata)

    def is_own_key(value: object) -> bool:
        return getattr(value, "model_name", None) == own_name

    def translate(value: Any) -> object:
        if isinstance(value, list | tuple) and value and is_own_key(value[0]):
            return [shared_key(metadata, key) for key in value]
        return shared_key(metadata, value) if is_own_key(value) else value

    return original(*map(translate, args), **{name: translate(value) for name, value in kwargs.items()})


def ask_store(original: Callable[..., object], *args: object, **kwargs: object) -> object:
    """With external_lookup_client, the scheduler sends its keys to the store itself."""
    with _lookups.setting(_is_asking_store, True):
        return original(*args, **kwargs)
