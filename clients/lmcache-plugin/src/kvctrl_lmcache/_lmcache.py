"""The types of LMCache, vLLM and their libraries, under the names that the plugin gives them. The paths are those of the recommended pair.

Only a type checker imports them. tests/test_upstream.py checks the attributes that the plugin uses against every supported pair.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

CPU, DISK, P2P = "LocalCPUBackend", "LocalDiskBackend", "P2PBackend"
OWN_BACKENDS = frozenset({CPU, DISK, P2P, "PDBackend"})  # The others are shared stores, which outlive the engine.

Tokens = Sequence[int]

if TYPE_CHECKING:
    from lmcache.inprocess.integration.vllm.vllm_v1_adapter import LMCacheConnectorMetadata as StepMetadata
    from lmcache.inprocess.integration.vllm.vllm_v1_adapter import LMCacheConnectorV1Impl as Connector
    from lmcache.inprocess.integration.vllm.vllm_v1_adapter import LoadSpec
    from lmcache.inprocess.integration.vllm.vllm_v1_adapter import ReqMeta as ScheduledRequest
    from lmcache.inprocess.integration.vllm.vllm_v1_adapter import RequestTracker as Tracker
    from lmcache.inprocess.v1.cache_controller.worker import LMCacheWorker as Worker
    from lmcache.inprocess.v1.cache_engine import LMCacheEngine as Engine
    from lmcache.inprocess.v1.config import LMCacheEngineConfig as Config
    from lmcache.inprocess.v1.gpu_connector.gpu_connectors import VLLMPagedMemGPUConnectorV2 as GPUConnector
    from lmcache.inprocess.v1.lookup_client.abstract_client import LookupClientInterface as LookupClient
    from lmcache.inprocess.v1.lookup_client.lmcache_lookup_client import LMCacheLookupClient as RankClient
    from lmcache.inprocess.v1.metadata import LMCacheMetadata as Metadata
    from lmcache.inprocess.v1.rpc.zmq_transport import SocketParams as LookupTarget
    from lmcache.inprocess.v1.rpc.zmq_transport import ZmqReqRepClientTransport as LookupSender
    from lmcache.inprocess.v1.rpc.zmq_transport import ZmqRouterServerTransport as LookupReceiver
    from lmcache.inprocess.v1.storage_backend.batched_message_sender import BatchedMessageSender as EventSender
    from lmcache.inprocess.v1.storage_backend.local_cpu_backend import LocalCPUBackend as CPUBackend
    from lmcache.inprocess.v1.storage_backend.local_disk_backend import LocalDiskBackend as DiskBackend
    from lmcache.inprocess.v1.storage_backend.naive_serde.serde import Deserializer, Serializer
    from lmcache.inprocess.v1.storage_backend.p2p_backend import BatchedLookupAndGetMsg as GetRequest
    from lmcache.inprocess.v1.storage_backend.p2p_backend import BatchedLookupAndPutMsg as PutRequest
    from lmcache.inprocess.v1.storage_backend.p2p_backend import P2PBackend
    from lmcache.inprocess.v1.storage_backend.storage_manager import StorageManager
    from lmcache.inprocess.v1.token_database import TokenDatabase
    from lmcache.inprocess.v1.transfer_channel.nixl_channel import NixlChannel as TransferChannel
    from lmcache.integration.vllm.lmcache_mp_connector import LMCacheMPConnector as MPConnector
    from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPConnectorMetadata as MPStepMetadata
    from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPRequestMetadata as MPStore
    from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPRequestTracker as MPTracker
    from lmcache.integration.vllm.lmcache_mp_metadata import LMCacheMPWorkerMetadata as MPRankReport
    from lmcache.integration.vllm.vllm_multi_process_adapter import HeartbeatThread as MPHeartbeat
    from lmcache.integration.vllm.vllm_multi_process_adapter import LMCacheMPSchedulerAdapter as MPSchedulerAdapter
    from lmcache.integration.vllm.vllm_multi_process_adapter import LMCacheMPWorkerAdapter as MPWorkerAdapter
    from lmcache.utils import CacheEngineKey as Key
    from lmcache.v1.memory_management import MemoryObj as Entry
    from lmcache.v1.multiprocess.futures import MessagingFuture as MPFuture
    from lmcache.v1.multiprocess.transfer_context.worker_transfer import TransferContext as MPTransferContext
    from nixl._api import nixl_agent as Agent
    from nixl._bindings import nixlXferDList as Descriptors
    from torch import Tensor
    from torch.distributed import Store
    from torch.nn import Module as Model
    from vllm.config.model import ModelConfig
    from vllm.config.multimodal import MultiModalConfig as MediaConfig
    from vllm.config.parallel import ParallelConfig
    from vllm.config.vllm import VllmConfig
    from vllm.distributed.kv_transfer.kv_connector.v1.lmcache_connector import LMCacheConnectorV1 as VllmConnector
    from vllm.forward_context import ForwardContext
    from vllm.lora.request import LoRARequest as Adapter
    from vllm.v1.core.block_pool import BlockPool
    from vllm.v1.core.kv_cache_manager import KVCacheManager as BlockManager
    from vllm.v1.core.kv_cache_utils import KVCacheBlock as Block
    from vllm.v1.core.sched.output import NewRequestData as NewRequest
    from vllm.v1.core.sched.output import SchedulerOutput
    from vllm.v1.core.sched.scheduler import Scheduler
    from vllm.v1.engine.core import EngineCore
    from vllm.v1.engine.core import EngineCoreProc as EngineProcess
    from vllm.v1.engine.core_client import InprocClient as EmbeddingClient
    from vllm.v1.executor.abstract import Executor
    from vllm.v1.kv_cache_interface import KVCacheConfig as CacheLayout
    from vllm.v1.kv_cache_interface import KVCacheSpec as LayerSpec
    from vllm.v1.outputs import KVConnectorOutput as TransferReports
    from vllm.v1.request import Request
    from vllm.v1.worker.worker_base import WorkerBase as RankWorker
    from zmq import Socket as LookupSocket
else:
    def __getattr__(name):
        if not name[0].isupper():
            raise AttributeError(name)
        return Any
