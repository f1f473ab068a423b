"""Writes a model with two layers and random weights for each family of models that has no small member, in vLLM's Python environment.

    vllm_families.py MODEL TARGET

    gemma/      Gemma 3, with a sliding window in its first layer
    mixtral/    a mixture of four experts
    deepseek/   DeepSeek V3, whose MLA has its real size
    qwen/       Qwen3.5, with linear attention in its first layer

They have the tokenizer of MODEL. Their queries and keys are large, so that the output depends on each cached chunk.
"""

import json
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import torch
from safetensors.torch import save_file

WIDTH = 128
HEADS = 4
KV_HEADS = 2
HEAD_SIZE = 32
EXPERTS = 4
LATENT_SIZE = 512
ROPE_SIZE = 64
STATE_KEY_SIZE, STATE_VALUE_SIZE = 64, 112  # With these, vLLM needs blocks of 256 tokens to hold a state.

Tensors = dict[str, torch.Tensor]


def linear(outputs: int, inputs: int = WIDTH, gain: float = 1) -> torch.Tensor:
    """Returns the random weights of a linear layer that scales its input by about the gain."""
    return torch.randn(outputs, inputs) * gain / inputs**0.5


def within(module: str, **weights: torch.Tensor) -> Tensors:
    """Gives weights the names that they have in a checkpoint, such as mlp.up_proj.weight."""
    return {f"{module}.{name}.weight": weight for name, weight in weights.items()}


def norms(value: float, *names: str) -> Tensors:
    """Returns a layer's two usual norms, and the named ones. The neutral value is 1, or 0 if the model adds 1 to it."""
    return {f"{name}_layernorm.weight": torch.full([WIDTH], value) for name in ("input", "post_attention", *names)}


def attention(query_parts: int = 1) -> Tensors:
    return within(
        "self_attn",
        q_proj=linear(query_parts * HEADS * HEAD_SIZE, gain=2),
        k_proj=linear(KV_HEADS * HEAD_SIZE, gain=2),
        v_proj=linear(KV_HEADS * HEAD_SIZE),
        o_proj=linear(WIDTH, gain=2),
    )


def head_norms() -> Tensors:
    return within("self_attn", q_norm=torch.full([HEAD_SIZE], 0.5), k_norm=torch.full([HEAD_SIZE], 0.5))


def mlp() -> Tensors:
    return within("mlp", gate_proj=linear(WIDTH), up_proj=linear(WIDTH), down_proj=linear(WIDTH))


def gemma_layer(_index: int) -> Tensors:
    return norms(0.0, "pre_feedforward", "post_feedforward") | attention() | head_norms() | mlp()


def mixtral_layer(_index: int) -> Tensors:
    tensors = norms(1.0) | attention() | within("block_sparse_moe", gate=linear(EXPERTS))
    for expert in range(EXPERTS):
        tensors |= within(f"block_sparse_moe.experts.{expert}", w1=linear(WIDTH), w2=linear(WIDTH), w3=linear(WIDTH))
    return tensors


def deepseek_layer(_index: int) -> Tensors:
    return norms(1.0) | mlp() | within(
        "self_attn",
        q_proj=linear(HEADS * (HEAD_SIZE + ROPE_SIZE), gain=2),
        kv_a_proj_with_mqa=linear(LATENT_SIZE + ROPE_SIZE, gain=2),
        kv_a_layernorm=torch.ones(LATENT_SIZE),
        kv_b_proj=linear(HEADS * 2 * HEAD_SIZE, LATENT_SIZE),
        o_proj=linear(WIDTH, gain=2),
    )


def qwen_layer(index: int) -> Tensors:
    if index > 0:
        return norms(0.0) | attention(query_parts=2) | head_norms() | mlp()  # The second part is a gate.
    values = HEADS * STATE_VALUE_SIZE
    channels = 2 * KV_HEADS * STATE_KEY_SIZE + values
    slow_decay = {"linear_attn.A_log": torch.full([HEADS], -5.0), "linear_attn.dt_bias": torch.zeros(HEADS)}
    return norms(0.0) | mlp() | slow_decay | within(
        "linear_attn",
        in_proj_qkv=linear(channels),
        in_proj_z=linear(values),
        in_proj_a=linear(HEADS),
        in_proj_b=linear(HEADS),
        conv1d=linear(channels, 4)[:, None],
        norm=torch.ones(STATE_VALUE_SIZE),
        out_proj=linear(WIDTH, values, gain=2),
    )


# For each family, the function that returns the tensors of a layer, and the family's settings in config.json.
FAMILIES: dict[str, tuple[Callable[[int], Tensors], dict[str, object]]] = {
    "gemma": (gemma_layer, {
        "architectures": ["Gemma3ForCausalLM"], "model_type": "gemma3_text", "tie_word_embeddings": True, "sliding_window": 320,
        "layer_types": ["sliding_attention", "full_attention"], "query_pre_attn_scalar": HEAD_SIZE}),
    "mixtral": (mixtral_layer, {
        "architectures": ["MixtralForCausalLM"], "model_type": "mixtral", "num_local_experts": EXPERTS, "num_experts_per_tok": 2}),
    "deepseek": (deepseek_layer, {
        "architectures": ["DeepseekV3ForCausalLM"], "model_type": "deepseek_v3", "num_key_value_heads": HEADS, "head_dim": ROPE_SIZE,
        "q_lora_rank": None, "kv_lora_rank": LATENT_SIZE, "qk_nope_head_dim": HEAD_SIZE, "qk_rope_head_dim": ROPE_SIZE,
        "v_head_dim": HEAD_SIZE, "first_k_dense_replace": 2}),
    "qwen": (qwen_layer, {
        "architectures": ["Qwen3_5ForCausalLM"], "model_type": "qwen3_5_text", "layer_types": ["linear_attention", "full_attention"],
        "linear_conv_kernel_dim": 4, "linear_num_key_heads": KV_HEADS, "linear_num_value_heads": HEADS,
        "linear_key_head_dim": STATE_KEY_SIZE, "linear_value_head_dim": STATE_VALUE_SIZE}),
}


def write(family: str, base: Path, target: Path) -> None:
    layer, settings = FAMILIES[family]
    vocabulary = json.loads((base / "config.json").read_text())["vocab_size"]
    common_settings = {
        "vocab_size": vocabulary, "hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 2,
        "num_attention_heads": HEADS, "num_key_value_heads": KV_HEADS, "head_dim": HEAD_SIZE,
        "max_position_embeddings": 4096, "tie_word_embeddings": False,
    }
    config = common_settings | settings
    tensors = {}
    for index in range(2):
        for name, tensor in layer(index).items():
            tensors[f"model.layers.{index}.{name}"] = tensor
    tensors["model.norm.weight"] = tensors["model.layers.0.input_layernorm.weight"].clone()
    if config["tie_word_embeddings"]:
        tensors["model.embed_tokens.weight"] = linear(vocabulary, gain=2)
    else:
        tensors["model.embed_tokens.weight"] = torch.randn(vocabulary, WIDTH)
        tensors["lm_head.weight"] = linear(vocabulary, gain=3)
    shutil.copytree(base, target, ignore=shutil.ignore_patterns("*.safetensors", "config.json"))
    save_file({name: tensor.bfloat16() for name, tensor in tensors.items()}, target / "model.safetensors")
    (target / "config.json").write_text(json.dumps(config))


def main(base: Path, target: Path) -> None:
    torch.manual_seed(1)
    partial = target.with_name(target.name + ".part")
    shutil.rmtree(partial, ignore_errors=True)
    for family in FAMILIES:
        write(family, base, partial / family)
    partial.rename(target)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
