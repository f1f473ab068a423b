"""Lets two requests share a chunk only if vLLM's own prefix cache would let them share its blocks.

| In vLLM 0.32 to 0.36                                 | Here                                        |
|------------------------------------------------------|---------------------------------------------|
| A block's hash covers tokens, and the IDs of media   | LMCache hashes them too                     |
| An ID can be unique only within one process          | The request bypasses LMCache                |
| It covers the cache_salt and the LoRA adapter        | They are part of the scope                  |
| It covers prompt embeddings                          | The request bypasses LMCache                |
| With EAGLE, it can cover the following tokens        | Not repaired: only drafts depend on them    |
| Some models turn the cache off                       | All their requests bypass LMCache           |
| Some requests skip it, as for prompt_logprobs        | vLLM ignores the connector's hit too        |
| It drops the blocks that have left a sliding window  | Nothing is stored from those blocks         |
| It is reset, as for new weights                      | See _reset, _adapters and _generations      |
"""

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Iterator
from weakref import WeakKeyDictionary

from .. import _upstream
from .._cache import _lossy, _notes
from .._gpu import _layers
from .._hooks import wrap
from .._lmcache import (
    Connector,
    LoadSpec,
    LookupClient,
    Request,
    ScheduledRequest,
    SchedulerOutput,
    StepMetadata,
    Tokens,
    Tracker,
    VllmConfig,
    VllmConnector,
)
from .._peers import _deferral
from . import _adapters, _generations, _labels, _scope

NULL_BLOCK = 0  # vLLM's stand-in for the blocks before a sliding window
MOCK_PREFIX = "mock_req"  # LMCache tracks no request with such an ID, and crashes at its second step. Clients can choose IDs.

_model_can_resume: WeakKeyDictionary[VllmConnector, bool] = WeakKeyDictionary()


def is_cacheable(connector: VllmConnector, request: Request) -> bool:
    """Reports whether the request's scope and tokens identify its KV cache, and the model can resume from that."""
    if connector not in _model_can_resume:
        _model_can_resume[connector] = _can_resume(connector)
    if _generations.is_stale(request):
        return False
    return request.prompt_embeds is None and identifies_media(connector._vllm_config, request) and _model_can_resume[connector]


def identifies_media(config: VllmConfig, request: Request) -> bool:
    """Reports whether each image, video and recording is named by a digest or a client's uuid. Without its two caches, vLLM uses a counter."""
    if not request.mm_features or config.cache_config.enable_prefix_caching:
        return True
    media = config.model_config.multimodal_config
    return media is not None and media.mm_processor_cache_gb > 0


def get_num_new_matched_tokens(load_spec: Callable[..., LoadSpec], original: Callable[..., int | None], connector: Connector, request: Request,
                               num_computed_tokens: int) -> int | None:
    if connector.lookup_client is None:
        return original(connector, request, num_computed_tokens)
    deferrals = _deferral.of(connector)
    if deferrals and deferrals.is_waiting(request):
        return None
    mask = _mask_of(connector, request)
    if mask is None:
        connector.load_specs[request.request_id] = load_spec(num_computed_tokens, 0, False)  # LMCache needs one after a preemption.
        return 0
    with _masking(connector.lookup_client, request, mask, deferrals, num_computed_tokens):
        count = original(connector, request, num_computed_tokens)
    if not count:
        return count
    # With max_tokens_per_load, LMCache rounds its load down to a chunk, but not the count, and then crashes at the difference.
    count = min(count, connector.load_specs[request.request_id].lmcache_cached_tokens - num_computed_tokens)
    return _lossy.admit_load(request, num_computed_tokens, count)


def restrict_step(connector: Connector, metadata: StepMetadata) -> None:
    """Masks the tokens of a step's loads and stores, and removes those that must not happen."""
    allowed = []
    for scheduled in metadata.requests:
        request = connector._unfinished_requests[scheduled.req_id]
        mask = _mask_of(connector, request)
        if mask is None:
            continue
        scheduled.token_ids = _scope.masked(scheduled.token_ids, mask)
        scheduled.request_configs = _parameters(request, scheduled.request_configs)
        if _lossy.is_affected(request) or _stores_dropped_blocks(connector, scheduled):
            scheduled.save_spec.can_save = False
            scheduled.save_spec.skip_leading_tokens = len(scheduled.token_ids)  # for a producer, which ignores can_save
        allowed.append(scheduled)
    metadata.requests = allowed


def track_mock_requests(new_tracker: Callable[..., Tracker], connector: Connector, output: SchedulerOutput) -> None:
    for request in output.scheduled_new_reqs:
        if request.req_id.startswith(MOCK_PREFIX):
            connector.load_specs.pop(request.req_id, None)
            tokens = request.num_computed_tokens + output.num_scheduled_tokens[request.req_id]
            connector._request_trackers[request.req_id] = new_tracker(connector.config, request, tokens, 0, True)


def _can_resume(connector: VllmConnector) -> bool:
    config = connector._vllm_config
    if config.cache_config.enable_prefix_caching:
        return True
    # Operators turn vLLM's cache off to use only LMCache, so look for vLLM's own reasons.
    is_causal = not any(getattr(spec, "non_causal", False) for spec in _layers.specs(connector).values())
    return is_causal and config.model_config.is_prefix_caching_supported and not _is_disabled_by_architecture(config)


def _is_disabled_by_architecture(config: VllmConfig) -> bool:
    """Runs vLLM's hook for the model's architecture again, on a copy of the configuration that has the prefix cache on."""
    hook = _upstream.get("MODELS_CONFIG_MAP").get(config.model_config.architecture)
    if hook is None:
        return False
    trial = copy.copy(config)
    vars(trial).update({name: copy.copy(part) for name, part in vars(config).items() if dataclasses.is_dataclass(part)})
    trial.cache_config.enable_prefix_caching = True
    with contextlib.suppress(Exception):  # Some hooks reject the result of their first run.
        trial.model_config = copy.deepcopy(config.model_config)
        hook.verify_and_update_config(trial)
    return not trial.cache_config.enable_prefix_caching


def _mask_of(connector: Connector, request: Request) -> _scope.Mask | None:
    """Returns None for a request that must be neither loaded nor stored."""
    if request.request_id.startswith(MOCK_PREFIX) or not is_cacheable(connector._parent, request):
        return None
    mask = _scope.mask_of(request)
    if mask and connector.config.enable_blending:
        return None  # CacheBlend's hashes are not chained, so a mask would cover only the first.
    return mask


def _parameters(request: Request, configs: dict[str, object] | None) -> dict[str, object] | None:
    """Returns what LMCache attaches to the request's keys."""
    configs = _scope.without_tags(configs)
    if request.lora_request is None:
        return configs
    return (configs or {}) | {_labels.NAME: _adapters.name_of(request.lora_request), _labels.FILES: request.kvctrl_adapter}


@contextlib.contextmanager
def _masking(client: LookupClient, request: Request, mask: _scope.Mask, deferrals: _deferral.Deferrals | None,
             computed_tokens: int) -> Iterator[None]:
    """Masks the tokens on their way to the lookup client, and lets the lookup start a read from a peer.

    By then, LMCache has replaced the placeholders of images.
    """

    def look_up(original: Callable[..., int | None], tokens: Tokens, lookup_id: str, request_configs: dict[str, object] | None = None) -> int | None:
        tokens = _scope.masked(tokens, mask)
        parameters = _parameters(request, request_configs)
        if deferrals and (read := deferrals.plan(request, tokens, computed_tokens)):
            parameters = (parameters or {}) | read
        with _notes.collecting() as notes:
            hit = original(tokens, lookup_id=lookup_id, request_configs=parameters)
        _lossy.record_hit(request, notes)
        return None if deferrals and deferrals.defer(request, hit, notes) else hit

    client.lookup = wrap(client.lookup, look_up)  # Only the scheduler's thread uses the client.
    try:
        yield
    finally:
        del client.lookup


def _stores_dropped_blocks(connector: Connector, scheduled: ScheduledRequest) -> bool:
    """Reports whether a store would read blocks that a sliding window has freed, or that the request has never had."""
    if not scheduled.save_spec.can_save and connector.kv_role != "kv_producer":
        return False
    chunk, block = connector._lmcache_chunk_size, connector._block_size
    start = scheduled.save_spec.skip_leading_tokens // chunk * chunk
    blocks = connector._parent._kv_cache_manager.get_block_ids(scheduled.req_id)[0]  # LMCache's list keeps freed blocks.
    return NULL_BLOCK in blocks[start // block:(len(scheduled.token_ids) + block - 1) // block]
