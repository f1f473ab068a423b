"""The names that LMCache 0.6.0 has moved, and that the tests need."""

import importlib
from types import ModuleType


def _either(*names: str) -> ModuleType:
    """Imports the first module that exists."""
    for name in names[:-1]:
        try:
            return importlib.import_module(name)
        except ModuleNotFoundError:
            continue
    return importlib.import_module(names[-1])


def contiguity() -> ModuleType:
    return _either("lmcache.v1.common.kv_format.contiguity", "lmcache.v1.gpu_connector.kv_format.contiguity")


def futures() -> ModuleType:
    return _either("lmcache.v1.transport.futures", "lmcache.v1.multiprocess.futures")


def memory_management() -> ModuleType:
    return _either("lmcache.v1.common.memory_management", "lmcache.v1.memory_management")


def device_index_owner() -> ModuleType:
    """Returns the module with _vllm_local_device_index."""
    utils = importlib.import_module("lmcache.integration.vllm.utils")
    return utils if hasattr(utils, "_vllm_local_device_index") else importlib.import_module("lmcache.inprocess.integration.vllm.utils")
