"""The list of everything that the plugin changes in LMCache."""

import functools
import importlib
from typing import Any

import msgspec

from . import _address, _cache, _compression, _destination, _requests, _source
from ._hooks import wrap

PROTOCOL = 1  # the value of kvctrl_plugin in registrations and heartbeats


def prepare(package: str) -> list[tuple[Any, str, Any]]:
    """Returns the attributes to set, as (owner, name, value). It changes nothing, so an error leaves LMCache intact."""

    def load(module: str) -> Any:
        return importlib.import_module(f"{package}.{module}")

    engine = load("cache_engine").LMCacheEngine
    cpu = load("storage_backend.local_cpu_backend").LocalCPUBackend
    disk = load("storage_backend.local_disk_backend").LocalDiskBackend
    p2p = load("storage_backend.p2p_backend")
    create_serde = load("storage_backend.naive_serde").CreateSerde
    worker = load("cache_controller.worker")

    wrappers: list[tuple[Any, str, Any]] = [
        (worker, "get_ip", _address.get_ip),
        (engine, "move", functools.partial(_source.move, p2p)),
        (engine, "compress", functools.partial(_compression.compress, create_serde)),
        (engine, "decompress", functools.partial(_compression.decompress, create_serde)),
        (engine, "lookup", _requests.lookup),
        (engine, "retrieve", _requests.retrieve),
        (engine, "store", _requests.store),
        (engine, "lookup_unpin", _requests.lookup_unpin),
        (cpu, "contains", _requests.contains),
        (cpu, "get_blocking", _requests.get_blocking),
        (cpu, "batched_async_contains", _cache.batched_async_contains),
        (cpu, "batched_get_non_blocking", _cache.batched_get_non_blocking),
        (cpu, "submit_put_task", _cache.submit_put_task),
        (cpu, "allocate", _cache.allocate),
        (cpu, "touch_cache", _cache.touch_cache),
        (disk, "batched_get_blocking", _cache.load_from_disk),
        (p2p.P2PBackend, "_handle_batched_lookup_and_put", functools.partial(_destination.receive, p2p)),
        (p2p.P2PBackend, "_handle_batched_lookup_and_get", functools.partial(_destination.serve_read, p2p)),
    ]
    repairs = [(owner, name, wrap(getattr(owner, name), wrapper)) for owner, name, wrapper in wrappers]
    for name in "RegisterMsg", "HeartbeatMsg":
        message = msgspec.defstruct(name, [("kvctrl_plugin", int, PROTOCOL)], bases=(getattr(worker, name),), tag=name)
        repairs.append((worker, name, message))
    return repairs
