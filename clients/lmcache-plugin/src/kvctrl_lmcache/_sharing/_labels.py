"""Remembers which adapter has computed each chunk in a rank's memory and disk. A key's hash covers its name, but does not reveal it.

A label travels in the parameters of the chunk's keys, so it lives as long as any location holds one of them. The keys that a command
makes from tokens find it by their hash. The base model's chunks have none.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from weakref import WeakValueDictionary

from .._lmcache import Key

# The parameters of a request that hold its adapter's NAME=PATH, and the digest of its files.
# LMCache passes on only a client's parameters that begin with "lmcache.".
NAME, FILES = "kvctrl.adapter_name", "kvctrl.adapter"
_LABEL = "kvctrl.label"
_SEVERAL = "several"  # equals no digest


@dataclass(eq=False)
class _Label:
    adapters: Mapping[str, str]  # the digest by name. A move names the adapters of all its chunks.


_by_hash: WeakValueDictionary[object, _Label] = WeakValueDictionary()
_by_id: WeakValueDictionary[int, _Label] = WeakValueDictionary()  # The memory and the disk can have different labels for one hash.


def restore(key: Key) -> None:
    """Labels a new key, for a request or for a command."""
    parameters = key.request_configs or {}
    if NAME in parameters:
        assign(key, {parameters[NAME]: parameters[FILES]})
    elif label := _by_hash.get(key.chunk_hash):
        key.request_configs = parameters | {_LABEL: label}


def assign(key: Key, adapters: Mapping[str, str]) -> None:
    if not adapters:
        return
    label = _by_hash.get(key.chunk_hash)
    if label is None or not adapters.items() <= label.adapters.items():
        _by_hash[key.chunk_hash] = label = _Label(adapters)
        _by_id[id(label)] = label
    key.request_configs = (key.request_configs or {}) | {_LABEL: label}


def adapters_of(keys: Iterable[Key]) -> dict[str, str]:
    adapters: dict[str, str] = {}
    for key in keys:
        for name, files in _adapters_of(key).items():
            adapters[name] = files if adapters.get(name, files) == files else _SEVERAL
    return adapters


def has_other_files(name: str, files: str, key: Key) -> bool:
    return _adapters_of(key).get(name, files) != files


def any_has_other_files(name: str, files: str) -> bool:
    labels = (reference() for reference in _by_id.valuerefs())  # This is a copy, so other threads can add labels.
    return any(label and label.adapters.get(name, files) != files for label in labels)


def _adapters_of(key: Key) -> Mapping[str, str]:
    label: _Label | None = (key.request_configs or {}).get(_LABEL)
    return label.adapters if label else {}
