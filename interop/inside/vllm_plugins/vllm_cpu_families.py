"""A vLLM plugin, for tests only, with PyTorch functions in place of the CPU kernels that the models of vllm_families.py need.

The replacements read a request's earlier tokens only from vLLM's cache, so the model's output shows what LMCache has
loaded there. The plugin does nothing unless the environment variable TEST_FAMILY is deepseek, mixtral or qwen.
"""

import copy
import itertools
import os
from typing import Any

import lmcache_names
import torch
from torch import Tensor
from torch.nn import functional


def latent_attention(layer: Any, queries: Tensor, latents: Tensor, rope_keys: Tensor, output_shape: Any = None, **_: Any) -> Tensor:
    """Replaces MLAAttention.forward, the multi-head latent attention (MLA) of DeepSeek.

    MLA caches one compressed vector per token, its latent, followed by the part of its key that encodes its position.
    """
    from vllm.forward_context import get_forward_context
    output = queries.new_zeros(output_shape)
    metadata = get_forward_context().attn_metadata
    if metadata is None:  # vLLM is measuring its memory.
        return output
    batch = metadata[layer.layer_name]
    cache = layer.kv_cache
    bounds = batch.query_start_loc.tolist()  # where each request's new tokens start, and where the last ones end
    block_size = cache.shape[1]

    # Write the new tokens to the cache.
    slots = batch.slot_mapping[:bounds[-1]]
    new_entries = torch.cat([latents, rope_keys.squeeze(1)], -1)
    cache[slots // block_size, slots % block_size] = new_entries[:len(slots)]

    for request, (start, end) in enumerate(itertools.pairwise(bounds)):
        # Read all of the request's tokens back from the cache.
        positions = torch.arange(int(batch.seq_lens[request]))
        blocks = batch.block_table_tensor[request, positions // block_size].long()
        history = cache[blocks, positions % block_size]
        past_latents, past_rope_keys = history.split([layer.kv_lora_rank, layer.qk_rope_head_dim], -1)

        # Expand the latents to a key and a value for each head.
        expanded = (past_latents @ layer.kv_b_proj.weight.T).view(len(history), layer.num_heads, -1)
        keys, values = expanded.split([layer.qk_nope_head_dim, layer.v_head_dim], -1)
        rope_keys_per_head = past_rope_keys.unsqueeze(1).expand(-1, layer.num_heads, -1)
        keys = torch.cat([keys, rope_keys_per_head], -1)

        # Compute causal attention. The axes are q (query), k (key), h (head) and d (channel).
        scores = torch.einsum("qhd,khd->hqk", queries[start:end], keys) * layer.scale
        first_new_position = len(positions) - (end - start)
        query_positions = positions[first_new_position:, None]
        scores.masked_fill_(positions > query_positions, -torch.inf)  # A token does not attend to later ones.
        output[start:end] = torch.einsum("hqk,khd->qhd", scores.softmax(-1), values).flatten(1)
    return output


def use_latent_attention() -> None:
    from vllm.model_executor.layers.attention import mla_attention
    mla_attention.MLAAttention.forward = latent_attention
    # latent_attention needs only the metadata that all attention backends have in common.
    mla_attention.MLACommonMetadataBuilder.build = (
        lambda self, common_prefix_len, common_attn_metadata, *_, **__: common_attn_metadata)


def apply_experts(output: Tensor, tokens: Tensor, up: Tensor, down: Tensor, _up_bias: None, _down_bias: None,
                  shares: Tensor, chosen: Tensor, *_: Any) -> None:
    """Replaces cpu_fused_moe. It runs every expert on every token, and weights the results.

    For each token, chosen has the numbers of its experts, and shares has their weights. Other experts get the weight 0.
    """
    # The axes are e (expert), t (token), d (the model's channel) and f (the expert's channel).
    gates, values = torch.einsum("td,efd->etf", tokens, up).chunk(2, -1)
    results = torch.einsum("etf,edf->etd", functional.silu(gates) * values, down)
    weights = torch.stack([(shares * (chosen == expert)).sum(-1) for expert in range(len(up))])
    output.copy_(torch.einsum("et,etd->td", weights.to(results.dtype), results))


def all_gatherv(communicator: Any, inputs: Tensor | list[Tensor], dim: int = 0,
                sizes: list[int] | None = None) -> Tensor | list[Tensor]:
    """Concatenates the tensors of all ranks, which may have different lengths."""
    if isinstance(inputs, list):
        return [all_gatherv(communicator, tensor) for tensor in inputs]
    tensors_by_rank = [None] * communicator.world_size
    torch.distributed.all_gather_object(tensors_by_rank, inputs, group=communicator.cpu_group)
    return torch.cat(tensors_by_rank)


def reduce_scatterv(communicator: Any, tensor: Tensor, dim: int = 0, sizes: list[int] | None = None) -> Tensor:
    """Sums a tensor over all ranks, and returns this rank's part of the sum."""
    torch.distributed.all_reduce(tensor, group=communicator.cpu_group)
    return tensor.split(sizes)[communicator.rank_in_group]


def use_experts() -> None:
    from vllm.distributed.device_communicators.cpu_communicator import CpuCommunicator
    from vllm.model_executor.layers.fused_moe.experts import cpu_moe
    cpu_moe.cpu_prepack_moe_weight = lambda weight, _isa: weight
    cpu_moe.cpu_fused_moe = apply_experts
    CpuCommunicator.all_gatherv = all_gatherv
    CpuCommunicator.reduce_scatterv = reduce_scatterv


def gated_delta_rule(layer: Any, inputs: Tensor, decays: Tensor, rates: Tensor, state: Tensor) -> Tensor:
    """Updates the recurrent state in place with each token of one request, and returns the tokens' outputs."""
    def per_head(part: Tensor) -> Tensor:
        """Normalizes the queries or keys, and repeats them so that each value head has a column vector."""
        unit = functional.normalize(part.reshape(len(part), -1, layer.head_k_dim), dim=-1)
        return unit.repeat_interleave(layer.num_v_heads // layer.num_k_heads, 1).unsqueeze(-1)

    queries, keys, values = inputs.split([size // layer.tp_size for size in (layer.key_dim, layer.key_dim, layer.value_dim)], -1)
    values = values.reshape(len(values), -1, layer.head_v_dim, 1)
    outputs = []
    steps = zip(per_head(queries), per_head(keys), values, decays[..., None, None], rates[..., None, None])
    for query, key, value, decay, rate in steps:
        state *= decay
        correction = rate * (value - state @ key)
        state.baddbmm_(correction, key.mT)  # state += correction @ key.mT
        outputs.append(state @ query)
    return torch.stack(outputs).squeeze(-1) / layer.head_k_dim**0.5


def linear_attention(projections: Tensor, b: Tensor, a: Tensor, output: Tensor, name: Any) -> None:
    """Replaces cpu_gdn_attention_core, the gated delta network of Qwen3.5. The arguments a and b have vLLM's names.

    Each request has one block in the cache. It holds the recurrent state, and the window, which is the last inputs of
    the convolution.
    """
    from vllm.model_executor.layers.mamba.ops.cpu import gdn_attention
    context = gdn_attention.get_forward_context()
    if context.attn_metadata is None:
        return
    layer = context.no_compile_layers[gdn_attention._resolve_layer_name(name)]
    batch = context.attn_metadata[layer.prefix]
    windows, states = layer.kv_cache
    decays = torch.exp(-layer.A_log.exp() * functional.softplus(a + layer.dt_bias))
    rates = b.sigmoid()
    bounds = batch.non_spec_query_start_loc.tolist()
    for request, (start, end) in enumerate(itertools.pairwise(bounds)):
        if start == end:
            continue
        block = int(batch.non_spec_state_indices_tensor[request])
        window = windows[block] if gdn_attention.is_conv_state_dim_first() else windows[block].T
        state = states[block]
        is_prefill = request >= batch.num_decodes
        if is_prefill and not batch.has_initial_state[request]:
            window.zero_()
            state.zero_()
        sequence = torch.cat([window, projections[start:end].T], -1)
        window.copy_(sequence[:, -window.shape[1]:])
        convolved = functional.silu(functional.conv1d(sequence, layer.conv1d.weight, groups=len(sequence)))
        output[start:end] = gated_delta_rule(layer, convolved.T, decays[start:end], rates[start:end], state)


def share_whole_cache(caches: dict[str, Tensor]) -> dict[str, Tensor]:
    """Moves the caches of a hybrid model to shared memory, where an MP server can use them.

    The caches of all layers are views of one buffer. CUDA IPC can share any such view, but LMCache on a CPU can share
    only contiguous ones. This function therefore shares the whole buffer, and makes LMCache send views of it.
    """
    from lmcache.v1.platform.devices.cpu import shm
    any_cache = next(iter(caches.values()))
    buffer = torch.tensor([], dtype=torch.uint8).set_(any_cache.untyped_storage())
    segment = shm.migrate_to_shm_and_wrap(buffer)
    for cache in caches.values():
        cache.set_(buffer.untyped_storage(), cache.storage_offset(), cache.shape, cache.stride())

    def wrap(cache: Tensor) -> Any:
        view = lmcache_names.contiguity().attempt_permute_to_contiguous_view(cache)
        handle = copy.copy(segment)
        vars(handle).update(dtype=view.dtype, shape=tuple(view.shape), stride=view.stride(),
                            storage_offset=view.storage_offset())
        return handle

    shm.CpuShmTensorWrapper.wrap = staticmethod(wrap)
    return caches


def use_linear_attention() -> None:
    from vllm.model_executor.layers.mamba.ops.cpu import gdn_attention
    from vllm.v1.worker.gpu import attn_utils
    gdn_attention._CPU_GDN_ATTENTION_OPS_REGISTERED = True
    torch.ops.vllm.cpu_gdn_attention_core = linear_attention
    allocate = attn_utils.allocate_kv_cache
    attn_utils.allocate_kv_cache = lambda *args, **kwargs: share_whole_cache(allocate(*args, **kwargs))


def register() -> None:
    installers = {"deepseek": use_latent_attention, "mixtral": use_experts, "qwen": use_linear_attention}
    install = installers.get(os.environ.get("TEST_FAMILY", ""))
    if install:
        install()


register.changes_weights = False  # type: ignore[attr-defined]
