"""The supported releases, and where each of them keeps the names that the plugin uses. No other module imports LMCache or vLLM."""

import functools
import importlib.metadata
import pkgutil
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Release:
    lmcache: str
    vllm: tuple[str, ...]  # the tested releases. The first supports both modes.
    without_mp: tuple[str, ...] = ()  # those of them that lack something which MP mode needs
    in_process: str | None = None  # the version of the package lmcache_inprocess, if that holds in-process mode
    replaces: tuple[str, ...] = ()  # the unsupported releases whose users should upgrade to it
    moved: Mapping[str, str] = field(default_factory=dict)  # the beginnings of the paths that differ from NAMES, and their replacements

    def locate(self, path: str) -> str:
        old = next((old for old in self.moved if path.startswith(old)), None)
        return path if old is None else self.moved[old] + path.removeprefix(old)


# The first is the recommended one.
RELEASES = (
    Release("0.5.7.post1", vllm=("0.33.0", "0.36.0"), without_mp=("0.36.0",)),
    Release("0.6.0", vllm=("0.33.0",), in_process="0.1.0rc5", replaces=("0.5.8", "0.5.9"), moved={
        "lmcache.logging:": "lmcache.v1.common.logging:",
        "lmcache.utils:": "lmcache.inprocess.utils:",
        "lmcache.integration.vllm.lmcache_connector_v1:": "lmcache.inprocess.integration.vllm.lmcache_connector_v1:",
        "lmcache.v1.memory_management:": "lmcache.v1.common.memory_management:",
        "lmcache.v1.multiprocess.custom_types:": "lmcache.v1.common.custom_types:",
        "lmcache.v1.multiprocess.futures:": "lmcache.v1.transport.futures:",
        "lmcache.v1.multiprocess.transfer_context.worker_transfer:": "lmcache.v1.client.worker_transfer:",
        "lmcache.v1.multiprocess.transport.grpc_impl.client:": "lmcache.v1.client.transport.grpc_impl.client:",
    }),
    Release("0.5.6", vllm=("0.32.0",), moved={"lmcache.inprocess.": "lmcache."}),
)

_IN_PROCESS = "lmcache.inprocess.v1"
_BACKENDS = f"{_IN_PROCESS}.storage_backend"
_INTEGRATION = "lmcache.integration.vllm"
_CONNECTORS = "vllm.distributed.kv_transfer.kv_connector"
_LOADERS = "vllm.model_executor.model_loader"

# The path of each name in the recommended release, as MODULE:ATTRIBUTE. A path without an attribute names the module.
NAMES = {
    # LMCache, in both modes
    "device_ops": "lmcache:device_ops",
    "torch_dev": "lmcache:torch_dev",
    "init_logger": "lmcache.logging:init_logger",
    "EngineKVFormat": "lmcache.lmcache_native:EngineKVFormat",
    "TransferDirection": "lmcache.lmcache_native:TransferDirection",
    "MemoryFormat": "lmcache.v1.memory_management:MemoryFormat",
    # LMCache's in-process mode
    "CacheEngineKey": "lmcache.utils:CacheEngineKey",
    "LMCacheEngine": f"{_IN_PROCESS}.cache_engine:LMCacheEngine",
    "VLLMPagedMemGPUConnectorV2": f"{_IN_PROCESS}.gpu_connector.gpu_connectors:VLLMPagedMemGPUConnectorV2",
    "VLLMPagedMemGPUConnectorV3": f"{_IN_PROCESS}.gpu_connector.gpu_connectors:VLLMPagedMemGPUConnectorV3",
    "token_database": f"{_IN_PROCESS}.token_database:",
    "TokenDatabase": f"{_IN_PROCESS}.token_database:TokenDatabase",
    "worker": f"{_IN_PROCESS}.cache_controller.worker:",
    "LMCacheWorker": f"{_IN_PROCESS}.cache_controller.worker:LMCacheWorker",
    "OpType": f"{_IN_PROCESS}.cache_controller.message:OpType",
    "LMCacheLookupServer": f"{_IN_PROCESS}.lookup_client.lmcache_lookup_client:LMCacheLookupServer",
    "MooncakeLookupClient": f"{_IN_PROCESS}.lookup_client.mooncake_lookup_client:MooncakeLookupClient",
    "ZmqReqRepClientTransport": f"{_IN_PROCESS}.rpc.zmq_transport:ZmqReqRepClientTransport",
    "ZmqRouterServerTransport": f"{_IN_PROCESS}.rpc.zmq_transport:ZmqRouterServerTransport",
    "NixlAgentWrapper": f"{_IN_PROCESS}.transfer_channel.nixl_channel:NixlAgentWrapper",
    "NixlChannel": f"{_IN_PROCESS}.transfer_channel.nixl_channel:NixlChannel",
    "event_sender": f"{_BACKENDS}.batched_message_sender:",
    "BatchedMessageSender": f"{_BACKENDS}.batched_message_sender:BatchedMessageSender",
    "CreateSerde": f"{_BACKENDS}.naive_serde:CreateSerde",
    "cpu_backend": f"{_BACKENDS}.local_cpu_backend:",
    "disk_backend": f"{_BACKENDS}.local_disk_backend:",
    "LocalCPUBackend": f"{_BACKENDS}.local_cpu_backend:LocalCPUBackend",
    "LocalDiskBackend": f"{_BACKENDS}.local_disk_backend:LocalDiskBackend",
    "p2p": f"{_BACKENDS}.p2p_backend:",
    "P2PBackend": f"{_BACKENDS}.p2p_backend:P2PBackend",
    "storage_manager": f"{_BACKENDS}.storage_manager:",
    "StorageManager": f"{_BACKENDS}.storage_manager:StorageManager",
    "adapter": "lmcache.inprocess.integration.vllm.vllm_v1_adapter:",
    "LMCacheConnectorV1Impl": "lmcache.inprocess.integration.vllm.vllm_v1_adapter:LMCacheConnectorV1Impl",
    "adapter_utils": "lmcache.inprocess.integration.vllm.utils:",
    "LMCacheConnectorV1Dynamic": "lmcache.inprocess.integration.vllm.lmcache_connector_v1:LMCacheConnectorV1Dynamic",
    "OldDynamicConnector": f"{_INTEGRATION}.lmcache_connector_v1:LMCacheConnectorV1Dynamic",  # a copy at its former path
    # LMCache's MP mode
    "mp_connector": f"{_INTEGRATION}.lmcache_mp_connector:",
    "is_scratch_spec": f"{_INTEGRATION}.kv_cache_groups:is_scratch_spec",
    "LMCacheMPConnector": f"{_INTEGRATION}.lmcache_mp_connector:LMCacheMPConnector",
    "LMCacheMPRequestMetadata": f"{_INTEGRATION}.lmcache_mp_metadata:LMCacheMPRequestMetadata",
    "HeartbeatThread": f"{_INTEGRATION}.vllm_multi_process_adapter:HeartbeatThread",
    "LMCacheMPSchedulerAdapter": f"{_INTEGRATION}.vllm_multi_process_adapter:LMCacheMPSchedulerAdapter",
    "LMCacheMPWorkerAdapter": f"{_INTEGRATION}.vllm_multi_process_adapter:LMCacheMPWorkerAdapter",
    "IPCCacheServerKey": "lmcache.v1.multiprocess.custom_types:IPCCacheServerKey",
    "LMCacheDrivenTransferContext": "lmcache.v1.multiprocess.transfer_context.worker_transfer:LMCacheDrivenTransferContext",
    "MessageQueueClient": "lmcache.v1.multiprocess.transport.zmq_impl.mq:MessageQueueClient",
    # vLLM
    "ModelConfig": "vllm.config.model:ModelConfig",
    "SpeculativeConfig": "vllm.config.speculative:SpeculativeConfig",
    "KVConnectorFactory": f"{_CONNECTORS}.factory:KVConnectorFactory",
    "KVConnectorBase_V1": f"{_CONNECTORS}.v1.base:KVConnectorBase_V1",
    "LMCacheConnectorV1": f"{_CONNECTORS}.v1.lmcache_connector:LMCacheConnectorV1",
    "get_adapter_absolute_path": "vllm.lora.utils:get_adapter_absolute_path",
    "WorkerLoRAManager": "vllm.lora.worker_manager:WorkerLoRAManager",
    "BaseModelLoader": f"{_LOADERS}.base_loader:BaseModelLoader",
    "DefaultModelLoader": f"{_LOADERS}.default_loader:DefaultModelLoader",
    "RunaiModelStreamerLoader": f"{_LOADERS}.runai_streamer_loader:RunaiModelStreamerLoader",
    "MODELS_CONFIG_MAP": "vllm.model_executor.models.config:MODELS_CONFIG_MAP",
    "get_offloader": "vllm.model_executor.offloader.base:get_offloader",
    "load_plugins_by_group": "vllm.plugins:load_plugins_by_group",
    "get_hf_file_bytes": "vllm.transformers_utils.repo_utils:get_hf_file_bytes",
    "get_hf_file_to_dict": "vllm.transformers_utils.repo_utils:get_hf_file_to_dict",
    "get_ip": "vllm.utils.network_utils:get_ip",
    "BlockPool": "vllm.v1.core.block_pool:BlockPool",
    "KVCacheManager": "vllm.v1.core.kv_cache_manager:KVCacheManager",
    "CachedRequestData": "vllm.v1.core.sched.output:CachedRequestData",
    "Scheduler": "vllm.v1.core.sched.scheduler:Scheduler",
    "EngineCoreRequestType": "vllm.v1.engine:EngineCoreRequestType",
    "EngineCore": "vllm.v1.engine.core:EngineCore",
    "EngineCoreProc": "vllm.v1.engine.core:EngineCoreProc",
    "InprocClient": "vllm.v1.engine.core_client:InprocClient",
    "engine_utils": "vllm.v1.engine.utils:",
    "Executor": "vllm.v1.executor.abstract:Executor",
    "KVCacheGroupSpec": "vllm.v1.kv_cache_interface:KVCacheGroupSpec",
    # NIXL
    "nixlBind": "nixl._api:nixlBind",
}


def version(package: str) -> str:
    """Omits a local version, such as the +rocm7.2 of a build for AMD GPUs."""
    try:
        return importlib.metadata.version(package).partition("+")[0]
    except importlib.metadata.PackageNotFoundError:
        return "none"


@functools.cache
def installed() -> Release:
    """Returns the installed release of LMCache, or the recommended one if it is not supported."""
    lmcache = version("lmcache")
    return next((release for release in RELEASES if release.lmcache == lmcache), RELEASES[0])


def path(name: str, release: Release | None = None) -> str:
    """Returns the path of a key of NAMES, or of one of its attributes, such as Scheduler.add_request."""
    key, dot, attributes = name.partition(".")
    return (release or installed()).locate((NAMES[key] + dot + attributes).replace(":.", ":"))


def module_of(name: str, release: Release | None = None) -> str:
    return path(name, release).partition(":")[0]


def get(name: str, release: Release | None = None) -> Any:
    """Imports a name. It raises ImportError or AttributeError if that is missing."""
    return pkgutil.resolve_name(path(name, release))
