"""A vLLM plugin, for tests only, that makes the CPU backend schedule and call its connector as vLLM does on a GPU.

It keeps asynchronous scheduling on, and imitates full CUDA graphs. The launcher also selects the V2 model runner, whose
kernels then run in Triton's interpreter, except for those of the sampler.
"""

import collections
import dataclasses
import os
from types import SimpleNamespace
from typing import Any

import torch


def keep_async_scheduling() -> None:
    from vllm.platforms.cpu import CpuPlatform
    original = CpuPlatform.check_and_update_config

    def update(config: Any) -> None:
        wanted = config.scheduler_config.async_scheduling
        original(config)
        config.scheduler_config.async_scheduling = wanted

    CpuPlatform.check_and_update_config = staticmethod(update)


def imitate_full_graphs() -> None:
    """Calls the connector without a forward context whenever vLLM finds a batch eligible for a full CUDA graph."""
    from vllm.forward_context import get_forward_context, override_forward_context
    from vllm.v1.worker import cpu_worker  # noqa: F401 (it adapts the modules below to CPUs)
    from vllm.v1.worker.gpu.kv_connector import ActiveKVConnector
    from vllm.v1.worker.gpu.model_runner import GPUModelRunner
    original_gather = GPUModelRunner.gather_batch_req_state
    original_pre_forward = ActiveKVConnector.pre_forward

    def gather(runner: Any, *args: Any, **kwargs: Any) -> Any:
        state, tokens_per_request = original_gather(runner, *args, **kwargs)
        runner.kv_connector.replays_graph = tokens_per_request == runner.decode_query_len
        return state, tokens_per_request

    def pre_forward(connector: Any, output: Any, *batch: Any, **kwargs: Any) -> Any:
        if not batch or not connector.replays_graph:
            return original_pre_forward(connector, output, *batch, **kwargs)
        kwargs["attn_metadata"] = get_forward_context().attn_metadata
        with override_forward_context(None):
            return original_pre_forward(connector, output, *batch, **kwargs)

    GPUModelRunner.gather_batch_req_state = gather
    ActiveKVConnector.pre_forward = pre_forward


def report_settings() -> None:
    from vllm.v1.worker.gpu.model_runner import GPUModelRunner
    original = GPUModelRunner.__init__

    def create(runner: Any, config: Any, *args: Any, **kwargs: Any) -> None:
        print(f"V2 model runner with async_scheduling={config.scheduler_config.async_scheduling}", flush=True)
        original(runner, config, *args, **kwargs)

    GPUModelRunner.__init__ = create


def sample_with_pytorch() -> None:
    """Replaces the kernels that loop over the vocabulary, which the interpreter takes half a second for."""
    from vllm.v1.worker.gpu.sample import logprob, sampler

    def sample(logits: torch.Tensor, requests: torch.Tensor, temperatures: torch.Tensor, *args: Any, **kwargs: Any) -> torch.Tensor:
        is_random = temperatures[requests.long()] > 0
        if is_random.any():
            logits = logits - is_random[:, None] * torch.empty_like(logits).exponential_().log()
        return logits.argmax(-1)

    def rank(ranks: torch.Tensor, logits: torch.Tensor, _stride: int, tokens: torch.Tensor, *args: Any, **kwargs: Any) -> None:
        ranks.copy_((logits >= logits.gather(-1, tokens.long()[:, None])).sum(-1))

    sampler.gumbel_sample = sample
    logprob.compute_token_logprobs = lambda logits, tokens: logits.float().log_softmax(-1).gather(-1, tokens.long())
    logprob._ranks_kernel = collections.defaultdict(lambda: rank)  # A kernel is indexed with its grid.


def speed_up_interpreter() -> None:
    """Triton prepares its language for the interpreter at every call, and undoes that for the compiler, which is not used."""
    from triton.runtime import interpreter
    original = interpreter._patch_lang
    prepared = set()

    def prepare(kernel: Any) -> SimpleNamespace:
        if kernel not in prepared:
            prepared.add(kernel)
            original(kernel)
        return SimpleNamespace(restore=lambda: None)

    interpreter._patch_lang = prepare
    builder = interpreter.interpreter_builder
    builder.options = dataclasses.replace(builder.options, sanitize_overflow=False)


def register() -> None:
    if os.environ.get("TRITON_INTERPRET"):
        keep_async_scheduling()
        imitate_full_graphs()
        report_settings()
        sample_with_pytorch()
        speed_up_interpreter()


register.changes_weights = False  # type: ignore[attr-defined]
