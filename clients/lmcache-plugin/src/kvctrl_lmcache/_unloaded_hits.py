"""Makes both connectors forget a hit that their lookup has found, but that vLLM does not load.

vLLM skips the load if the hit is shorter than min_retrieve_tokens or max_tokens_per_load allows none, if the request needs
prompt_logprobs, or if another connector of a MultiConnector serves it. LMCache still counts the hit as part of the request's KV cache.
"""

from collections.abc import Callable

from ._lmcache import Connector, LoadSpec, MPConnector, Request, SchedulerOutput, StepMetadata


def describe_resumed_requests(load_spec: Callable[..., LoadSpec], original: Callable[..., StepMetadata], connector: Connector,
                              output: SchedulerOutput) -> StepMetadata:
    """With the V1 model runner, LMCache asserts that a preempted request resumes with exactly the tokens that its lookup has found."""
    if connector.lookup_client is not None:
        for name in output.scheduled_cached_reqs.resumed_req_ids:
            load = connector.load_specs.get(name)
            if load is None or not load.can_load:
                computed = connector._unfinished_requests[name].num_computed_tokens
                connector.load_specs[name] = load_spec(computed, min(load.lmcache_cached_tokens, computed) if load else 0, False)
    return original(connector, output)


def forget_mp_hit(original: Callable[..., None], connector: MPConnector, request: Request, blocks: object, num_external_tokens: int) -> None:
    """The connector would add the hit to the tokens that the request has computed, and store a block that is not full yet."""
    tracker = connector.request_trackers[request.request_id]
    is_unloaded = tracker.state.name == "PREFETCHING" and not num_external_tokens  # vLLM calls this again after a load.
    original(connector, request, blocks, num_external_tokens)
    if is_unloaded:
        tracker.num_lmcache_hit_tokens = min(tracker.num_lmcache_hit_tokens, tracker.num_vllm_hit_tokens)
