"""What an engine imports from LMCache to use an MP server. LMCache 0.5.8 has moved these names."""

import importlib
from typing import Any


def _find(name: str, old_module: str, new_module: str) -> Any:
    try:
        return getattr(importlib.import_module(f"lmcache.v1.{old_module}"), name)
    except (ModuleNotFoundError, AttributeError):
        return getattr(importlib.import_module(f"lmcache.v1.{new_module}"), name)


IPCCacheServerKey = _find("IPCCacheServerKey", "multiprocess.custom_types", "common.custom_types")
EngineGroupInfo = _find("EngineGroupInfo", "multiprocess.group_view", "common.group_view")
create_transfer_context = _find("create_transfer_context", "multiprocess.transfer_context", "client.worker_transfer")
RequestClientFactory = _find("RequestClientFactory", "multiprocess.transport.factory", "client.transport.factory")
