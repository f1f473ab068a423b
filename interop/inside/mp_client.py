"""What an engine imports from LMCache to use an MP server. LMCache 0.5.8 has moved these names."""

import importlib
import importlib.metadata
from typing import Any

import zmq

VERSION = tuple(map(int, importlib.metadata.version("lmcache").split(".")[:3]))


def _find(name: str, old_module: str, new_module: str) -> Any:
    try:
        return getattr(importlib.import_module(f"lmcache.v1.{old_module}"), name)
    except (ModuleNotFoundError, AttributeError):
        return getattr(importlib.import_module(f"lmcache.v1.{new_module}"), name)


IPCCacheServerKey = _find("IPCCacheServerKey", "multiprocess.custom_types", "common.custom_types")
EngineGroupInfo = _find("EngineGroupInfo", "multiprocess.group_view", "common.group_view")
create_transfer_context = _find("create_transfer_context", "multiprocess.transfer_context", "client.worker_transfer")
RequestClientFactory = _find("RequestClientFactory", "multiprocess.transport.factory", "client.transport.factory")


def connect(url: str) -> Any:
    if VERSION >= (0, 6):  # It has only gRPC.
        # Real engines are separate processes. Ours would share one connection, even to a server that has since died.
        client: Any = importlib.import_module("lmcache.v1.client.transport.grpc_impl.client")
        client.GRPC_CHANNEL_OPTIONS = tuple({*client.GRPC_CHANNEL_OPTIONS, ("grpc.use_local_subchannel_pool", 1)})
        return RequestClientFactory.create(url)
    context = zmq.Context()
    context.setsockopt(zmq.LINGER, 0)  # Closing the client discards its unsent requests.
    return RequestClientFactory.create(url, context=context)


def hit_tokens(status: int, chunk_size: int) -> int:
    """Converts the result of query_prefetch_status, which counts chunks before LMCache 0.5.8."""
    return status * chunk_size if VERSION < (0, 5, 8) else status
