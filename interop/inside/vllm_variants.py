"""Derives the adapters, embeddings and models that the tests of shared caches need, in vLLM's Python environment.

    vllm_variants.py MODEL TARGET

    adapter-1/, adapter-2/        random LoRA adapters for the queries and values, which are PEFT's default targets
    embeddings-1, embeddings-2    random prompt embeddings for two chunks, as vLLM's API takes them
    tuned/                        the model with other weights for its values, as after merging an adapter
    windowed/                     the model with a sliding window in every layer
"""

import base64
import io
import json
import shutil
import sys
from pathlib import Path

import torch
from safetensors.torch import load_file, save_file

ADAPTER_RANK = 8
EMBEDDED_TOKENS = 520
WINDOW_TOKENS = 320
WEIGHTS = "model.safetensors"


def write_adapter(weights: dict[str, torch.Tensor], target: Path) -> None:
    adapter = {}
    for name, tensor in weights.items():
        if name.endswith(("q_proj.weight", "v_proj.weight")):
            prefix = "base_model.model." + name.removesuffix(".weight")
            rows, columns = tensor.shape
            adapter[f"{prefix}.lora_A.weight"] = torch.randn(ADAPTER_RANK, columns) / columns**0.5
            adapter[f"{prefix}.lora_B.weight"] = torch.randn(rows, ADAPTER_RANK) / 2
    target.mkdir()
    save_file(adapter, target / "adapter_model.safetensors")
    config = {"peft_type": "LORA", "r": ADAPTER_RANK, "lora_alpha": ADAPTER_RANK, "target_modules": ["q_proj", "v_proj"]}
    (target / "adapter_config.json").write_text(json.dumps(config))


def write_embeddings(width: int, target: Path) -> None:
    data = io.BytesIO()
    # All tokens have the same embedding, because attention would average different ones to similar values.
    embeddings = torch.randn(1, width).repeat(EMBEDDED_TOKENS, 1)
    torch.save(embeddings, data)
    target.write_bytes(base64.b64encode(data.getvalue()))


def main(model: Path, target: Path) -> None:
    torch.manual_seed(1)
    partial = target.with_name(target.name + ".part")
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir()
    weights = load_file(model / WEIGHTS)
    config = json.loads((model / "config.json").read_text())
    for number in 1, 2:
        write_adapter(weights, partial / f"adapter-{number}")
        write_embeddings(config["hidden_size"], partial / f"embeddings-{number}")

    shutil.copytree(model, partial / "tuned")
    tuned = dict(weights)
    for name, tensor in weights.items():
        if "v_proj" in name:
            tuned[name] = tensor + torch.randn_like(tensor) * tensor.std()
    save_file(tuned, partial / "tuned" / WEIGHTS)

    shutil.copytree(model, partial / "windowed")
    config.update(architectures=["MistralForCausalLM"], model_type="mistral", sliding_window=WINDOW_TOKENS)
    (partial / "windowed" / "config.json").write_text(json.dumps(config))
    partial.rename(target)


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
