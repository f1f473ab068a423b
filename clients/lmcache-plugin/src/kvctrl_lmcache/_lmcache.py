"""The parts of LMCache and vLLM that the plugin relies on, as structural types."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterable, Mapping, MutableMapping, Sequence, Sized
from enum import Enum
from queue import Queue
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from torch import Size, Tensor, dtype

    from ._worker._nodes import Address

CPU, DISK, P2P = "LocalCPUBackend", "LocalDiskBackend", "P2PBackend"
OWN_BACKENDS = frozenset({CPU, DISK, P2P, "PDBackend"})  # The others are shared stores, which outlive the engine.

T = TypeVar("T")
Tokens = Sequence[int]


class Key(Protocol):
    """CacheEngineKey."""

    model_name: str
    chunk_hash: int
    dtype: dtype
    request_configs: Mapping[str, object] | None

    def to_string(self) -> str: ...
    def split_layers(self, num_layers: int) -> list[Key]: ...


class Entry(Protocol):
    """MemoryObj: a page of the memory pool, or a compressed chunk."""

    tensor: Tensor
    is_pinned: bool
    can_evict: bool

    def pin(self) -> bool: ...
    def unpin(self) -> bool: ...
    def ref_count_up(self) -> None: ...
    def ref_count_down(self) -> None: ...
    def get_dtype(self) -> dtype | None: ...
    def get_num_tokens(self) -> int: ...
    def get_physical_size(self) -> int: ...


class Format(Protocol):
    """MemoryFormat."""

    def token_dim(self) -> int: ...


class File(Protocol):
    """DiskCacheMetadata."""

    path: str
    size: int
    shape: Sequence[int]
    fmt: Format
    is_pinned: bool

    def pin(self) -> bool: ...
    def unpin(self) -> bool: ...


class Policy(Protocol):
    def update_on_force_evict(self, key: Key) -> None: ...


class EventSender(Protocol):
    running: bool
    message_queue: Queue[object]
    cv: threading.Condition

    def add_kv_op(self, op_type: object, key: int) -> None: ...


class PagePool(Protocol):
    buffer_size: int
    free_blocks: Sequence[Entry]


class Allocator(Protocol):
    """It has cpu_allocator if P2P is enabled, and otherwise size."""

    cpu_allocator: PagePool
    size: int


class CPUBackend(Protocol):
    cpu_lock: threading.Lock
    hot_cache: MutableMapping[Key, Entry]
    keys_in_request: list[Key]
    cache_policy: Policy
    memory_allocator: Allocator
    metadata: Metadata
    use_hot: bool

    def get_keys(self) -> list[Key]: ...
    def allocate(self, shapes: list[Size], dtypes: list[dtype], fmt: object, busy_loop: bool = True) -> Entry | None: ...
    def submit_put_task(self, key: Key, entry: Entry) -> object: ...
    def batched_submit_put_task(self, keys: Sequence[Key], entries: Sequence[Entry]) -> None: ...
    def remove(self, key: Key, force: bool) -> bool: ...


class DiskWorker(Protocol):
    put_tasks: list[Key]

    def remove_put_task(self, key: Key) -> None: ...


class DiskBackend(Protocol):
    path: str
    disk_lock: threading.Lock
    dict: MutableMapping[Key, File]
    keys_in_request: list[Key]
    cache_policy: Policy
    batched_msg_sender: EventSender | None
    disk_worker: DiskWorker
    current_cache_size: float
    max_cache_size: int

    def _key_to_path(self, key: Key) -> str: ...
    def batched_get_blocking(self, keys: list[Key]) -> list[Entry | None]: ...
    def remove(self, key: Key, force: bool) -> bool: ...


class Descriptors(Protocol):
    """nixlXferDList: the address, length and device of each region of memory."""

    def __init__(self, kind: object, regions: list[tuple[int, int, int]]) -> None: ...
    def __getitem__(self, index: int) -> tuple[int, int, int]: ...
    def getType(self) -> object: ...


class Agent(Protocol):
    """nixl_agent."""

    def get_agent_metadata(self) -> bytes: ...
    def add_remote_agent(self, metadata: bytes) -> bytes: ...
    def check_remote_metadata(self, agent: bytes) -> bool: ...
    def remove_remote_agent(self, agent: bytes) -> None: ...
    def register_memory(self, regions: list[tuple[int, int, int, str]], kind: str) -> object: ...
    def get_xfer_descs(self, regions: list[tuple[int, int, int]], kind: str) -> Descriptors: ...
    def get_serialized_descs(self, pages: Descriptors) -> bytes: ...
    def deserialize_descs(self, data: bytes) -> Descriptors: ...
    def prep_xfer_dlist(self, agent: bytes, pages: Descriptors) -> object: ...
    def release_dlist_handle(self, handle: object) -> None: ...
    def initialize_xfer(self, operation: str, local: Descriptors, remote: Descriptors, agent: bytes) -> object: ...
    def transfer(self, handle: object) -> str: ...
    def check_xfer_state(self, handle: object) -> str: ...
    def release_xfer_handle(self, handle: object) -> None: ...


class RegisteredPool(Protocol):
    """NixlAgentWrapper."""

    xfer_descs: Descriptors


class TransferChannel(Protocol):
    """NixlChannel."""

    nixl_agent: Agent
    nixl_wrapper: RegisteredPool
    remote_xfer_handlers_dict: dict[str, object]
    peer_init_url: str
    peer_lookup_url: str | None
    running: bool
    zmq_context: Any

    def remote_xfer_handler_exists(self, peer: str) -> bool: ...
    def get_local_mem_indices(self, pages: list[Entry]) -> list[int]: ...
    async def async_batched_read(self, pages: list[Entry], spec: Mapping[str, object]) -> object: ...
    async def async_lazy_init_peer_connection(self, local_id: str, peer_id: str, peer_init_url: str, init_side_msg: object) -> Peer: ...


class Peer(Protocol):
    peer_lookup_url: str


class StatsMonitor(Protocol):
    def on_p2p_transfer_request(self, num_tokens: int) -> int: ...
    def on_p2p_transfer_finished(self, request_id: int) -> None: ...


class P2PBackend(Protocol):
    local_cpu_backend: CPUBackend
    transfer_channel: TransferChannel
    loop: asyncio.AbstractEventLoop
    peer_init_url: str
    peer_lookup_url: str
    async_context: Any
    async_peer_socket: Any
    stats_monitor: StatsMonitor
    lmcache_worker: Worker
    socket_recv_timeout_ms: int
    chunk_size: int
    full_size_shapes: list[Size]
    dtypes: list[dtype]
    fmt: object

    def _get_unfull_chunk_shapes(self, num_tokens: int) -> list[Size]: ...
    async def _handle_batched_lookup_and_get(self, request: GetRequest) -> object: ...
    async def _handle_batched_lookup_and_put(self, request: PutRequest) -> object: ...


class PutRequest(Protocol):
    """BatchedLookupAndPutMsg. The plugin adds the first three attributes."""

    kvctrl_source: Mapping[str, str]
    kvctrl_instance: str  # of the destination, or ""
    kvctrl_worker: int
    sender_id: str
    keys: list[str]
    offsets: list[int]
    mem_indexes: list[int]


class GetRequest(Protocol):
    """BatchedLookupAndGetMsg. The plugin adds the first three attributes."""

    kvctrl_reader: Mapping[str, str]
    kvctrl_keys: list[str]
    kvctrl_loan: str
    receiver_id: str
    keys: list[str]


class Codec(Protocol):
    """CacheGen's serializer or deserializer."""

    def serialize(self, page: Entry) -> Entry: ...
    def deserialize(self, compressed: Entry) -> Entry: ...


class StorageManager(Protocol):
    storage_backends: Mapping[str, object]
    local_cpu_backend: CPUBackend

    def batched_contains(self, keys: list[Key], search_range: list[str]) -> tuple[int, object]: ...
    def batched_put(self, keys: list[Key], pages: list[Entry], *, location: str) -> None: ...
    def get_active_storage_backends(self, location: str | None) -> Iterable[tuple[str, object]]: ...


class TokenDatabase(Protocol):
    metadata: Metadata

    def process_tokens(self, tokens: Tokens | None = None, hashes: list[int] | None = None,
                       offsets: list[int] | None = None) -> Iterable[tuple[int, int, Key]]: ...


class Metadata(Protocol):
    engine_id: str | None
    model_name: str
    use_mla: bool
    worker_id: int
    local_worker_id: int  # the index of the rank's GPU
    kv_dtype: dtype
    kv_shape: tuple[int, int, int, int, int]  # layers, keys and values, tokens, heads, head size
    world_size: int

    def get_shapes(self, num_tokens: int) -> list[Size]: ...
    def get_dtypes(self) -> list[dtype]: ...


class Config(Protocol):
    """LMCacheEngineConfig. The plugin adds the attributes that begin with kvctrl_."""

    lmcache_instance_id: str
    chunk_size: int
    local_disk: str | None
    remote_url: str | None
    extra_config: dict[str, object] | None
    lmcache_worker_ids: list[int] | None
    lookup_server_worker_ids: list[int] | None
    enable_async_loading: bool
    enable_blending: bool
    enable_controller: bool
    enable_p2p: bool
    enable_pd: bool
    priority_limit: int | None
    save_unfull_chunk: bool
    use_gpu_connector_v3: bool
    lookup_timeout_ms: int
    min_retrieve_tokens: int
    retrieve_locations: list[str] | None
    kvctrl_is_separated: bool
    kvctrl_reads_peers: bool

    def get_lmcache_worker_ids(self, use_mla: bool, world_size: int) -> list[int]: ...


class EventSocket(Protocol):
    """zmq.asyncio.Socket."""

    def send(self, data: Any, *, copy: bool) -> Awaitable[object]: ...


class Worker(Protocol):
    """LMCacheWorker, whose thread runs all commands in its event loop."""

    thread: threading.Thread
    loop: asyncio.AbstractEventLoop
    push_socket: EventSocket
    reply_socket: Any  # a zmq.asyncio.Socket, on which the commands arrive
    lmcache_engine: Engine
    lmcache_instance_id: str
    worker_id: int
    controller_rep_url: str

    def deregister(self) -> None: ...
    def _recreate_req_socket(self) -> None: ...


class GPUConnector(Protocol):
    """It copies chunks from and to vLLM's KV cache."""

    batched_from_gpu: Callable[..., None]
    batched_to_gpu: Callable[..., None]


class Engine(Protocol):
    gpu_connector: GPUConnector
    storage_manager: StorageManager
    token_database: TokenDatabase
    metadata: Metadata
    config: Config
    lmcache_worker: Worker | None
    lookup_pins: Mapping[str, object]
    async_loading: bool
    save_only_first_rank: bool
    store_location: str | None
    use_layerwise: bool
    num_layers: int
    fmt: object
    _init_failed: bool

    def get_kv_events(self) -> Iterable[object]: ...
    def is_healthy(self) -> bool: ...
    def lookup_unpin(self, lookup_id: str) -> None: ...


class LoadSpec(Protocol):
    vllm_cached_tokens: int
    lmcache_cached_tokens: int
    can_load: bool


class SaveSpec(Protocol):
    skip_leading_tokens: int
    can_save: bool


class ScheduledRequest(Protocol):
    """ReqMeta."""

    req_id: str
    token_ids: Tokens
    request_configs: dict[str, object] | None
    load_spec: LoadSpec | None
    save_spec: SaveSpec


class StepMetadata(Protocol):
    """LMCacheConnectorMetadata, which vLLM sends to every rank. The plugin adds the last two attributes."""

    requests: list[ScheduledRequest]
    kvctrl_step: int
    kvctrl_loads: dict[str, tuple[int, list[int]]]  # by request: the length of the promised prefix, and the blocks to fill


class Tracker(Protocol):
    """RequestTracker."""

    token_ids: list[int]
    allocated_block_ids: list[int]
    from_new_request: Callable[..., Tracker]


class LookupClient(Protocol):
    lookup: Callable[..., int | None]

    def clear_lookup_status(self, lookup_id: str) -> None: ...


class LookupSocket(Protocol):
    """zmq.Socket."""

    ipv6: bool
    last_endpoint: bytes

    def bind(self, url: str) -> object: ...
    def connect(self, url: str) -> object: ...
    def disconnect(self, url: str) -> None: ...


class LookupTarget(Protocol):
    """SocketParams."""

    socket_path: str
    rank: int


class LookupSender(Protocol):
    """ZmqReqRepClientTransport, with which the scheduler asks its ranks. The plugin adds the last attribute."""

    socket_params: Sequence[LookupTarget]
    kvctrl_addresses: dict[int, Address]  # of the ranks on other machines

    def send_and_recv_all(self, message: list[object]) -> list[bytes]: ...
    def _recreate_all_sockets(self) -> None: ...


class LookupReceiver(Protocol):
    """ZmqRouterServerTransport."""

    socket: LookupSocket


class Hasher(Protocol):
    """A TokenDatabase that is asked for hashes instead of keys."""

    def process_tokens(self, tokens: Tokens, *, make_key: bool) -> Iterable[tuple[int, int, object]]: ...


class RankClient(Protocol):
    """LMCacheLookupClient, the lookup client that asks the ranks."""

    token_database: Hasher
    transport: LookupSender


class ParallelConfig(Protocol):
    data_parallel_rank: int
    data_parallel_rank_local: int | None
    data_parallel_size: int
    decode_context_parallel_size: int
    enable_expert_parallel: bool
    pipeline_parallel_size: int
    tensor_parallel_size: int
    worker_cls: str
    worker_extension_cls: str
    world_size: int


class MediaConfig(Protocol):
    """MultiModalConfig."""

    media_io_kwargs: Mapping[str, object]
    mm_processor_cache_gb: float
    mm_processor_kwargs: Mapping[str, object] | None
    video_pruning_method: str
    video_pruning_rate: float | None


class ModelConfig(Protocol):
    model: str
    revision: str | None
    code_revision: str | None
    architecture: str | None
    dtype: dtype
    quantization: str | None
    quantization_config: object
    hf_config: Any  # Transformers' configuration
    hf_config_path: str | None
    hf_overrides: object
    is_attention_free: bool
    is_hybrid: bool
    is_prefix_caching_supported: bool
    multimodal_config: MediaConfig | None
    trust_remote_code: bool
    use_mla: bool


class CacheConfig(Protocol):
    cache_dtype: str
    enable_prefix_caching: bool


class LoadConfig(Protocol):
    load_format: str


class TransferConfig(Protocol):
    engine_id: str | None
    kv_connector: str | None
    kv_connector_extra_config: Mapping[str, object]

    def get_from_extra_config(self, key: str, default: object) -> object: ...


class VllmConfig(Protocol):
    cache_config: CacheConfig
    kv_transfer_config: TransferConfig
    load_config: LoadConfig
    lora_config: object | None
    model_config: ModelConfig
    parallel_config: ParallelConfig
    max_concurrent_batches: int  # the steps that are scheduled before the first one's result is known


class LayerSpec(Protocol):
    """KVCacheSpec. That of an attention layer also has num_kv_heads and num_head_slots."""

    block_size: int
    page_size_bytes: int


class LayerGroup(Protocol):
    kv_cache_spec: LayerSpec  # before vLLM 0.36
    layer_names: list[str]


class CacheLayout(Protocol):
    """KVCacheConfig."""

    kv_cache_groups: list[LayerGroup]
    num_blocks: int


class VllmConnector(Protocol):
    """KVConnectorBase_V1."""

    _vllm_config: VllmConfig
    _kv_cache_config: CacheLayout
    _kv_cache_manager: BlockManager  # only in the scheduler
    _lmcache_engine: Connector  # only in LMCache's connectors

    def _get_connector_metadata(self) -> StepMetadata: ...


class Manager(Protocol):
    """LMCacheManager, which creates a connector's engine and services."""

    _init_failed: bool
    _init_failed_reason: str  # a traceback, or only its message


class Connector(Protocol):
    """LMCacheConnectorV1Impl. vLLM's scheduler has one, and so does each rank."""

    config: Config
    kv_caches: Mapping[str, Tensor]  # only in a rank
    force_skip_save: bool
    kv_role: str
    lmcache_engine: Engine | None
    lmcache_engine_metadata: Metadata | None
    lookup_client: LookupClient | None  # only in the scheduler
    load_specs: dict[str, LoadSpec]
    use_layerwise: bool
    _manager: Manager
    _parent: VllmConnector
    _vllm_config: VllmConfig
    _block_size: int
    _lmcache_chunk_size: int
    _max_tokens_per_load: int
    _request_trackers: dict[str, Tracker]
    _unfinished_requests: Mapping[str, Request]
    _invalid_block_ids: set[int]


class MPTracker(Protocol):
    """LMCacheMPRequestTracker. The plugin adds the last two attributes."""

    cache_salt: str
    max_offload_tokens: object
    mm_adjusted_prompt_ids: list[int]
    num_lmcache_hit_tokens: int
    num_vllm_hit_tokens: int
    state: Enum
    kvctrl_has_states: bool
    kvctrl_request: Request


class MPOperation(Protocol):
    block_ids: list[list[int]]  # by group of layers


class MPStore(Protocol):
    """LMCacheMPRequestMetadata."""

    op: MPOperation


class MPStepMetadata(Protocol):
    """LMCacheMPConnectorMetadata, which vLLM sends to every rank. The plugin adds this attribute."""

    kvctrl_new_blocks: list[int]


class MPFuture(Protocol):
    """MessagingFuture. If the server does the copying, it also has event_, which marks the end of that, and raw_future_."""

    result_: bool | None
    raw_future_: MPFuture  # the server's response

    def query(self) -> bool: ...
    def wait(self, timeout: float) -> bool: ...
    def result(self, timeout: float) -> Any: ...
    def set_result(self, result: object) -> None: ...


class MPClient(Protocol):
    """RequestClient."""

    def store(self, key: object, instance_id: int, block_ids: list[list[int]], event: bytes) -> MPFuture: ...
    def lookup(self, key: object, tp_size: int) -> MPFuture: ...
    def wait_prefetch_status(self, request_id: str, timeout: float) -> MPFuture: ...
    def free_lookup_locks(self, key: object, tp_size: int) -> MPFuture: ...
    def end_session(self, request_id: str) -> MPFuture: ...


class MPLayerGroup(Protocol):
    """EngineGroupInfo."""

    recurrent_state: bool
    tokens_per_block: int


class MPHeartbeat(Protocol):
    """HeartbeatThread."""

    _health_event: threading.Event
    _recover_callback: Callable[[], bool]


class MPTransferContext(Protocol):
    def create_recorded_event(self) -> object: ...
    def submit_store(self, request_id: str, key: object, kv_caches: Mapping[str, Tensor], block_ids: list[list[int]], event: object,
                     blocks_in_chunk: int) -> MPFuture: ...
    def unregister(self) -> MPFuture | None: ...
    def _mark_closed(self) -> None: ...


class MPSchedulerAdapter(Protocol):
    model_name: str
    req_clients: Mapping[str, object]  # by server
    _health_events: Mapping[str, threading.Event]

    def cleanup_lookup_result(self, request_id: str) -> None: ...


class MPWorkerAdapter(Protocol):
    is_healthy: bool
    req_client: MPClient
    model_name: str
    world_size: int
    worker_id: int
    kv_caches: Mapping[str, Tensor]
    engine_group_infos: Sequence[MPLayerGroup]
    lmcache_tokens_per_chunk: int
    blocks_in_chunk: int
    transfer_ctx: MPTransferContext
    store_futures: Mapping[str, MPFuture]  # by request
    retrieve_futures: Mapping[str, tuple[MPFuture, list[int]]]
    _health_event: threading.Event
    _heartbeat: MPHeartbeat | None  # from the first request on
    _mq_timeout: float

    def _create_key(self, tokens: bytes, start: int, end: int, request_id: str) -> object: ...
    def _ensure_heartbeat_started(self) -> None: ...
    def _reregister_kv_caches_callback(self) -> bool: ...


class Block(Protocol):
    block_id: int


class BlockPool(Protocol):
    """The plugin adds this attribute, which holds the blocks allocated since the last step."""

    kvctrl_new_blocks: set[int]
    num_gpu_blocks: int

    def evict_blocks(self, block_ids: set[int]) -> None: ...


class MPConnector(VllmConnector, Protocol):
    request_trackers: dict[str, MPTracker]
    scheduler_adapter: MPSchedulerAdapter
    lazy_offload: bool
    _can_store: bool
    _gpu_block_pool: BlockPool | None  # only in the scheduler


class ForwardContext(Protocol):
    attn_metadata: object


class NewRequest(Protocol):
    """NewRequestData."""

    req_id: str
    num_computed_tokens: int
    prompt_token_ids: list[int] | None
    prompt_embeds: Sized  # if there are no token IDs


class CachedRequests(Protocol):
    resumed_req_ids: Iterable[str]  # only with the V1 model runner


class SchedulerOutput(Protocol):
    scheduled_cached_reqs: CachedRequests
    kv_connector_metadata: object
    scheduled_new_reqs: list[NewRequest]
    num_scheduled_tokens: Mapping[str, int]


class BlockManager(Protocol):
    def evict_blocks(self, block_ids: set[int]) -> None: ...
    def get_block_ids(self, request_id: str) -> tuple[list[int], ...]: ...


class Adapter(Protocol):
    """LoRARequest."""

    lora_name: str
    lora_path: str
    lora_int_id: int
    load_inplace: bool
    is_3d_lora_weight: bool


class Medium(Protocol):
    """MultiModalFeatureSpec: an image, a video or a recording."""

    identifier: str


class Request(Protocol):
    """The plugin adds the attributes that begin with kvctrl_."""

    request_id: str
    num_tokens: int
    priority: int
    all_token_ids: Tokens
    num_computed_tokens: int
    output_token_ids: Tokens
    prompt_embeds: object | None
    skip_reading_external_kv: bool  # in vLLM 0.36
    skip_reading_prefix_cache: bool  # in earlier releases
    mm_features: Sequence[Medium]
    cache_salt: str | None
    lora_request: Adapter | None
    kv_transfer_params: dict[str, object] | None
    status: Enum
    block_hashes: list[bytes]
    _block_hasher: Callable[[Request], list[bytes]] | None
    kvctrl_load: dict[str, object]
    kvctrl_adapter: str  # the digest of its adapter's files
    kvctrl_is_stale: bool

    def update_block_hashes(self) -> None: ...


class Scheduler(Protocol):
    connector: object
    kv_cache_manager: BlockManager
    recompute_kv_load_failures: bool
    requests: Mapping[str, Request]  # until their blocks are freed

    def has_unfinished_requests(self) -> bool: ...


class Executor(Protocol):
    vllm_config: VllmConfig
    is_sleeping: bool
    sleeping_tags: set[str]

    def collective_rpc(self, method: Callable[..., T], args: tuple[object, ...]) -> list[T]: ...


class EngineCore(Protocol):
    scheduler: Scheduler
    model_executor: Executor
    vllm_config: VllmConfig


class EmbeddingClient(Protocol):
    """InprocClient."""

    engine_core: EngineCore


class Model(Protocol):
    def parameters(self) -> Iterable[Tensor]: ...
    def named_buffers(self) -> Iterable[tuple[str, Tensor]]: ...
    def modules(self) -> Iterable[object]: ...


class RankWorker(Protocol):
    """vLLM's worker."""

    vllm_config: VllmConfig

    def get_model(self) -> Model: ...
    def list_loras(self) -> set[int]: ...


class TransferReports(Protocol):
    """KVConnectorOutput."""

    finished_sending: set[str] | None  # the requests that have ended, and whose stores have too
    finished_recving: set[str] | None  # the requests whose loads have ended


class Store(Protocol):
    """torch.distributed.Store."""

    def get(self, key: str) -> bytes: ...
    def compare_set(self, key: str, expected: str, desired: str) -> bytes: ...
