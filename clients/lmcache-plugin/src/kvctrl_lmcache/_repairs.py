"""The list of everything that the plugin changes, by the upstream bug that each change repairs.

The functions return the attributes to set. They change nothing, so an error leaves LMCache and vLLM intact.
"""

import importlib
import importlib.util
import sys
from collections.abc import Callable
from functools import partial, reduce
from types import ModuleType
from typing import Union, get_args

import msgspec

from . import _connector, _request_fields, _unloaded_hits, _verify
from ._cache import _compression, _cpu, _directories, _disk, _lookups, _pins
from ._gpu import _copies
from ._hooks import wrap
from ._moves import _destination, _source
from ._mp import _hybrid_probe, _mp_connector, _names, _pending_transfers, _recovery
from ._peers import _lender, _nixl, _reader, _server, _zmq
from ._sharing import _keys, _reset, _rules
from ._worker import _address, _command_socket, _data_parallel, _departure, _events, _grace, _nodes, _registration, _start

# The value of kvctrl_plugin in registrations and heartbeats. Version 2 added pins that end, 3 scopes and the list of pins,
# 4 the repair of the copies on a GPU, 5 the clears of a prompt and of a disk, 6 the reads from peers, and 7 the fence.
PROTOCOL = 7

_V2_RUNNER = "vllm.v1.worker.gpu.model_runner"

Repair = tuple[object, str, object]  # the owner, name and new value of an attribute


def of_engine(package: str) -> list[Repair]:
    def load(module: str) -> ModuleType:
        return importlib.import_module(f"{package}.v1.{module}")

    engine = load("cache_engine").LMCacheEngine
    storage = load("storage_backend.storage_manager").StorageManager
    cpu = load("storage_backend.local_cpu_backend").LocalCPUBackend
    disk = load("storage_backend.local_disk_backend").LocalDiskBackend
    p2p = load("storage_backend.p2p_backend")
    channel = load("transfer_channel.nixl_channel").NixlChannel
    create_serde = load("storage_backend.naive_serde").CreateSerde
    worker = load("cache_controller.worker")
    event_sender = load("storage_backend.batched_message_sender").BatchedMessageSender
    eviction = load("cache_controller.message").OpType.EVICT
    registration = _extend(_extend(worker.RegisterMsg, "kvctrl_plugin", PROTOCOL), "kvctrl_registration", 0)
    pin_response = _extend(_extend(worker.PinWorkerRetMsg, "kvctrl_limited", False), "kvctrl_pins", "")
    move_response = _extend(_extend(worker.MoveWorkerRetMsg, "kvctrl_ended_pin", False), "kvctrl_pinned_tokens", 0)
    compress_response = _extend(_extend(worker.CompressWorkerRetMsg, "kvctrl_ended_pin", False), "kvctrl_pinned_tokens", 0)
    put_request = _extend(_extend(_extend(p2p.BatchedLookupAndPutMsg, "kvctrl_source", {}), "kvctrl_instance", ""), "kvctrl_worker", 0)
    get_request = _extend(_extend(_extend(p2p.BatchedLookupAndGetMsg, "kvctrl_reader", {}), "kvctrl_keys", []), "kvctrl_loan", "")
    extended = {p2p.BatchedLookupAndPutMsg: put_request, p2p.BatchedLookupAndGetMsg: get_request}
    peer_messages = tuple(extended.get(kind, kind) for kind in get_args(p2p.P2PMsg))

    return [
        (worker, "RegisterMsg", partial(_registration.create_message, registration)),
        (worker, "HeartbeatMsg", _extend(worker.HeartbeatMsg, "kvctrl_plugin", PROTOCOL)),
        # Engines find chunks that they cannot read, or that LMCache issue 4463 has corrupted.
        _wrapped(load("token_database").TokenDatabase, "_make_key_by_hash", _keys.make_key_by_hash),
        # The worker registers the address of the default route.
        _wrapped(worker, "get_ip", _address.get_ip),
        # A worker whose registration fails never tries again.
        _wrapped(worker.LMCacheWorker, "register", _registration.register),
        _wrapped(worker.LMCacheWorker, "_process_register_response", _registration.process_register_response),
        # An engine that caches nothing passes its health check.
        _wrapped(engine, "health", _start.health),
        # A worker closes its socket before it has sent its deregistration.
        _wrapped(worker.LMCacheWorker, "put_msg", partial(_departure.put_msg, worker.DeRegisterMsg)),
        _wrapped(worker.LMCacheWorker, "batched_get_msg", _departure.batched_get_msg),
        _wrapped(worker.LMCacheWorker, "_send_heartbeat_msg", partial(_departure.send_heartbeat_msg, worker.HeartbeatRetMsg)),
        # An idle worker polls for events.
        _wrapped(event_sender, "_start_background_thread", _events.start_sender),
        _wrapped(event_sender, "add_kv_op", _events.add_event),
        # Pins never end, and can fill a cache.
        (worker, "PinWorkerRetMsg", partial(_pins.respond, pin_response)),
        # A move or a compression ends the pins of other prompts, without a word (also move and compress).
        (worker, "MoveWorkerRetMsg", partial(_pins.respond_to_removal, move_response)),
        (worker, "CompressWorkerRetMsg", partial(_pins.respond_to_removal, compress_response)),
        # A worker obeys commands that are late, or meant for another. A clear ignores its tokens, and does nothing on a disk.
        _wrapped(worker.LMCacheWorker, "handle_request", partial(_command_socket.handle_request, worker)),
        # Commands, full syncs and 0.5.6's pin timeout take away the chunks that a lookup has promised.
        _wrapped(engine, "lookup", _lookups.lookup, partial(_reader.answer_scheduler, partial(_zmq.Network, p2p))),
        _wrapped(engine, "lookup_unpin", _lookups.lookup_unpin),
        _wrapped(engine, "retrieve", _lookups.retrieve),
        _wrapped(storage, "batched_contains", _lookups.batched_contains),
        _wrapped(storage, "get_block_mapping", _lookups.get_block_mapping),
        _wrapped(storage, "get_active_storage_backends", _lookups.get_active_storage_backends),
        _wrapped(cpu, "contains", _lookups.memory_contains),
        _wrapped(cpu, "get_blocking", _lookups.get_blocking),
        _wrapped(disk, "contains", _lookups.disk_contains),
        # After a pinned chunk is removed, every lookup fails.
        _wrapped(cpu, "touch_cache", _cpu.touch_cache),
        _wrapped(disk, "touch_cache", _disk.touch_cache),
        # A load from disk waits forever for memory.
        _wrapped(cpu, "allocate", _cpu.allocate),
        _wrapped(disk, "batched_get_blocking", _disk.batched_get_blocking),
        # Engines with the same local_disk load and evict each other's files, and those of earlier runs stay forever.
        _wrapped(disk, "__init__", _directories.create_disk),
        _wrapped(disk, "close", _directories.close_disk),
        # A missing file crashes the engine, and a truncated one gives a wrong answer.
        _wrapped(disk, "read_file", _disk.read_file),
        _wrapped(disk, "remove", partial(_disk.remove, eviction)),
        # A failed write leaks its page.
        _wrapped(disk, "async_save_bytes_to_disk", _disk.async_save_bytes_to_disk),
        # NIXL's progress thread spins, and a connection that a firewall drops blocks the storage's event loop.
        _wrapped(p2p.P2PBackend, "__init__", _nixl.create_backend),
        # One failed handshake ends all later ones, and a failed connection is never replaced.
        _wrapped(channel, "_async_init_loop", _server.serve_handshakes),
        # A handshake that fails leaks its socket.
        _wrapped(channel, "async_lazy_init_peer_connection", partial(_zmq.initiate_handshake, p2p)),
        # A stalled transfer blocks the requests of all peers.
        _wrapped(p2p.P2PBackend, "_handle_peer_requests", partial(_server.serve_requests, p2p)),
        # Moves leak pages on both engines, and cannot report a failure.
        _wrapped(engine, "move", partial(_source.move, p2p)),
        _wrapped(p2p.P2PBackend, "_handle_batched_lookup_and_put", partial(_destination.receive, p2p)),
        # Reads from peers need asynchronous loading, and accept another model's chunks (also lookup and get_num_new_matched_tokens).
        _wrapped(p2p.P2PBackend, "_handle_batched_lookup_and_get", partial(_destination.serve_read, p2p),
                 partial(_lender.serve_loan, p2p.CacheEngineKey.from_string)),
        (p2p, "BatchedLookupAndGetMsg", get_request),
        # A move delivers chunks that the destination cannot find, or that come from another model.
        (p2p, "BatchedLookupAndPutMsg", put_request),
        (p2p, "P2PMsg", Union[peer_messages]),  # noqa: UP007 (the members are not known statically)
        # Compressed chunks are taken for pages, and decompressed ones are outside the pool.
        _wrapped(engine, "compress", partial(_compression.compress, create_serde)),
        _wrapped(engine, "decompress", partial(_compression.decompress, create_serde)),
        _wrapped(cpu, "submit_put_task", _cpu.submit_put_task),
        _wrapped(cpu, "batched_async_contains", _cpu.batched_async_contains),
        _wrapped(cpu, "batched_get_non_blocking", _cpu.batched_get_non_blocking),
    ]


def of_connector(package: str, adapter: ModuleType) -> list[Repair]:
    connector = adapter.LMCacheConnectorV1Impl
    manager = importlib.import_module(f"{package}.v1.storage_backend.storage_manager")
    storage = manager.StorageManager
    external_client = importlib.import_module(f"{package}.v1.lookup_client.mooncake_lookup_client").MooncakeLookupClient
    transport = importlib.import_module(f"{package}.v1.rpc.zmq_transport")
    lookup_server = importlib.import_module(f"{package}.v1.lookup_client.lmcache_lookup_client").LMCacheLookupServer
    scheduler = importlib.import_module("vllm.v1.core.sched.scheduler").Scheduler
    executor = importlib.import_module("vllm.v1.executor.abstract").Executor
    vllm_connector = importlib.import_module("vllm.distributed.kv_transfer.kv_connector.v1.lmcache_connector").LMCacheConnectorV1
    _require(_grace.MODULE, "CoreEngineProcManager", "shutdown")  # That repair runs in the API server.
    return [
        # Half of every chunk is neither stored nor loaded (LMCache issue 4463).
        _wrapped(importlib.import_module("lmcache").device_ops, "multi_layer_kv_transfer", _copies.transfer),
        # Adapters, tenants and embeddings share chunks, and garbage is stored from before a sliding window (also build_connector_meta).
        _wrapped(connector, "get_num_new_matched_tokens", partial(_rules.get_num_new_matched_tokens, adapter.LoadSpec)),
        # Remote stores serve the chunks of other weights, adapters and settings.
        _wrapped(manager, "CreateStorageBackends", _keys.create_backends),
        _wrapped(external_client, "lookup", _keys.ask_store),
        *_of_engine_core(),
        _wrapped(executor, "init_kv_output_aggregator", _reset.init_kv_output_aggregator),
        # An engine whose LMCache has failed to start serves without a cache (also register_kv_caches).
        _wrapped(connector, "_init_connector_state", _connector.init_connector_state),
        # Layers that LMCache cannot copy, or missing kernels, crash the engine or corrupt its cache (LMCache issues 3106 and 3339).
        _wrapped(connector, "register_kv_caches", _connector.register_kv_caches),
        # A request's kv_transfer_params crash the engine.
        _wrapped(scheduler, "add_request", _request_fields.add_request),
        _wrapped(connector, "request_finished", _request_fields.request_finished),
        # Data-parallel ranks claim the same ID and ports. With MLA, the first rank answers for chunks that others store.
        # Asynchronous loading releases each page twice.
        _wrapped(connector, "_apply_extra_config", _data_parallel.apply_extra_config),
        # Lookups cannot reach the ranks on other machines (LMCache issue 2755; also init_kv_output_aggregator).
        _wrapped(transport.ZmqReqRepClientTransport, "__init__", _nodes.create_sender),
        _wrapped(transport.ZmqReqRepClientTransport, "_create_socket", _nodes.create_socket),
        _wrapped(lookup_server, "__init__", _nodes.create_server),
        _wrapped(transport.ZmqRouterServerTransport, "recv_request", _nodes.recv_request),
        # The worker is closed last, or with vLLM's own connector not at all, so it does not deregister. See also _grace.py.
        _wrapped(connector, "shutdown", _departure.shutdown),
        _wrapped(vllm_connector, "shutdown", _departure.shutdown_vllm_connector),
        # Loads are skipped without an error: before a full CUDA graph, and for the output of a preempted request.
        # A preempted request whose hit is not loaded crashes the engine.
        _wrapped(connector, "build_connector_meta", partial(_unloaded_hits.describe_resumed_requests, adapter.LoadSpec),
                 partial(_connector.build_connector_meta, adapter.RequestTracker)),
        _wrapped(connector, "start_load_kv", _connector.start_load_kv),
        _wrapped(adapter.RequestTracker, "from_new_request", _connector.from_new_request),
        # What the model computes from a failed load is stored. Events that nothing publishes fill the memory (LMCache pull request 3578).
        _wrapped(connector, "wait_for_save", _connector.wait_for_save),
        _wrapped(storage, "batched_put", _connector.batched_put),
        # vLLM recomputes wrongly after a failed load (vLLM issue 49250), and overlooks requests that have stopped running.
        _wrapped(scheduler, "_handle_invalid_blocks", _connector.handle_invalid_blocks),
        # A request that ends while it waits keeps its pins (since LMCache pull request 4512, forever).
        _wrapped(connector, "get_finished", _connector.get_finished),
        # Not a repair: the report for kvctrld verify.
        _wrapped(connector, "update_state_after_alloc", _verify.update_state_after_alloc),
        _wrapped(scheduler, "_connector_finished", _verify.connector_finished),
    ]


def of_mp_connector() -> list[Repair]:
    scheduler = importlib.import_module("vllm.v1.core.sched.scheduler").Scheduler
    pool = importlib.import_module("vllm.v1.core.block_pool").BlockPool
    _require("vllm.v1.kv_cache_interface", "KVCacheGroupSpec")  # LMCache's connector needs it too.
    if importlib.util.find_spec(_V2_RUNNER) is None:
        raise ModuleNotFoundError(f"No module named {_V2_RUNNER!r}")
    runner = sys.modules.get(_V2_RUNNER)  # only in a rank that uses it
    module = importlib.import_module("lmcache.integration.vllm.lmcache_mp_connector")
    connector = module.LMCacheMPConnector
    adapters = importlib.import_module("lmcache.integration.vllm.vllm_multi_process_adapter")
    adapter = adapters.LMCacheMPWorkerAdapter
    queue = importlib.import_module("lmcache.v1.multiprocess.transport.zmq_impl.mq").MessageQueueClient
    context = importlib.import_module("lmcache.v1.multiprocess.transfer_context.worker_transfer").LMCacheDrivenTransferContext
    operation = importlib.import_module("lmcache.integration.vllm.lmcache_mp_metadata").LMCacheMPRequestMetadata
    key = importlib.import_module("lmcache.v1.multiprocess.custom_types").IPCCacheServerKey
    devices = importlib.import_module("lmcache").torch_dev
    return [
        # Adapters (GHSA-jg4p-wprm-8hph) and embeddings share chunks.
        _wrapped(connector, "_get_or_create_request_tracker", _mp_connector.get_or_create_request_tracker),
        # Keys cover neither the weights nor the settings (also _send_register_kv_caches_request).
        _wrapped(module, "get_dcp_decorated_model_name", _names.get_model_name),
        *_of_engine_core(),
        # Garbage is stored from before a sliding window.
        _wrapped(operation, "GetStoreMetadata", _mp_connector.get_store_metadata),
        # Blocks that vLLM frees during a request, or after a failed heartbeat, are reused while the server copies them (compare
        # LMCache issue 5001). A transfer that raises an exception in the server never ends.
        _wrapped(pool, "get_new_blocks", _pending_transfers.get_new_blocks),
        _wrapped(connector, "build_connector_meta", _pending_transfers.build_connector_meta),
        _wrapped(adapter, "submit_store_request", _pending_transfers.submit_store_request),
        _wrapped(adapter, "submit_retrieve_request", _pending_transfers.submit_retrieve_request),
        _wrapped(connector, "handle_preemptions", _pending_transfers.handle_preemptions),
        *([_wrapped(runner.GPUModelRunner, "update_requests", _pending_transfers.update_requests)] if runner else []),
        # An engine that misses its server's restart never caches again (LMCache issues 4642 and 4715).
        _wrapped(adapters.LMCacheMPSchedulerAdapter, "__init__", _recovery.create_scheduler_adapter),
        _wrapped(adapter, "__init__", _recovery.create_worker_adapter),
        _wrapped(queue, "cancel_streams", _recovery.cancel_streams),
        _wrapped(queue, "close", _recovery.close_queue),
        _wrapped(adapter, "create_recorded_event", _recovery.create_recorded_event),
        # Nor does one that its server has dropped.
        _wrapped(adapter, "get_finished", _recovery.check_transfers),
        _wrapped(adapter, "get_finished_with_lazy_offload", _recovery.check_transfers),
        _wrapped(adapters.HeartbeatThread, "_execute", _recovery.run_heartbeat),
        (context, "close", _recovery.close_context),
        # Split blocks are taken for compressed ones, which corrupts hits (LMCache issue 4247, fixed only for Mamba hybrids).
        _wrapped(module, "apply_kv_cache_group_edits", partial(_mp_connector.apply_kv_cache_group_edits, module.is_scratch_spec)),
        # By default, the server stores empty states for a hybrid model.
        _wrapped(adapter, "_send_register_kv_caches_request", _names.register,
                 partial(_hybrid_probe.probe_server, key.from_token_ids, devices.device)),
        # A hit that is not loaded counts as computed, so a store can include tokens that are not. The second wrapper is for kvctrld verify.
        _wrapped(connector, "update_state_after_alloc", _unloaded_hits.forget_mp_hit, _verify.update_mp_state_after_alloc),
        # A request's kv_transfer_params crash the engine.
        _wrapped(scheduler, "add_request", _request_fields.add_request),
        _wrapped(connector, "request_finished", _mp_connector.request_finished),
        # A request that ends during its load crashes the engine (LMCache issue 4938, vLLM issue 46240).
        _wrapped(scheduler, "_free_request", _mp_connector.free_request),
        _wrapped(scheduler, "_update_from_kv_xfer_finished", _mp_connector.update_from_kv_xfer_finished),
        # Not a repair: the report for kvctrld verify.
        _wrapped(scheduler, "_connector_finished", _verify.connector_finished),
    ]


def _of_engine_core() -> list[Repair]:
    """New weights and retrained adapters hit the old chunks, even after a reset, which reports success. See also _reset.watch_start."""
    core = importlib.import_module("vllm.v1.engine.core").EngineCore
    return [
        _wrapped(core, "collective_rpc", _reset.collective_rpc),
        _wrapped(core, "add_lora", _reset.add_lora),
        _wrapped(core, "add_request", _reset.admit_request),
        _wrapped(core, "step", _reset.step),
        _wrapped(core, "step_with_batch_queue", _reset.step),
        _wrapped(core, "reset_prefix_cache", _reset.reset_prefix_cache),
        _wrapped(core, "_reset_caches", _reset.reset_caches),
        _wrapped(core, "wake_up", _reset.wake_up),
        _wrapped(core, "resume_scheduler", _reset.resume_scheduler),
    ]


def for_vllm_0_36() -> list[Repair]:
    """Restores two attributes that LMCache 0.5.7.post1 still uses."""
    requests = importlib.import_module("vllm.v1.core.sched.output").CachedRequestData
    speculation = importlib.import_module("vllm.config.speculative").SpeculativeConfig
    return [
        (requests, "resumed_req_ids", frozenset()),  # The V2 model runner gets resumed requests as new ones.
        (speculation, "use_eagle", lambda config: config.uses_target_hidden_states),
    ]


def _require(module: str, *names: str) -> None:
    for name in names:
        getattr(importlib.import_module(module), name)


def _wrapped(owner: object, name: str, *wrappers: Callable[..., object]) -> Repair:
    """The last wrapper is the outermost."""
    return owner, name, reduce(wrap, wrappers, getattr(owner, name))


def _extend(message: type, field: str, default: object) -> type:
    """Returns a message type with one more field. Controllers that do not know the field ignore it."""
    extended: type = msgspec.defstruct(message.__name__, [(field, type(default), default)], bases=(message,), tag=message.__name__)
    return extended
