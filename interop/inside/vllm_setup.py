"""Prepares the tests with a real vLLM, in its Python environment. Each command prints its result as one line of JSON.

    vllm_setup.py versions PACKAGE...        the version of each package, or null
    vllm_setup.py gpu-memory                 its size in bytes, or 0 without a GPU
    vllm_setup.py download MODEL             the model's directory
    vllm_setup.py truncate SOURCE TARGET N H copies a model with only its first N layers and H heads for keys and values
"""

import importlib.metadata
import json
import re
import shutil
import sys
from pathlib import Path


def version(package: str) -> str | None:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return None


def versions(*packages: str) -> dict[str, str | None]:
    return {package: version(package) for package in packages}


def gpu_memory() -> int:
    import torch
    return int(torch.cuda.get_device_properties(0).total_memory) if torch.cuda.is_available() else 0


def download(model: str) -> str:
    import huggingface_hub
    return huggingface_hub.snapshot_download(model, allow_patterns=["*.json", "*.txt", "*.safetensors"])


def truncate(source: str, target: str, layers: str, kv_heads: str) -> None:
    from safetensors.torch import load_file, save_file

    partial = Path(target + ".part")
    shutil.copytree(source, partial, ignore=shutil.ignore_patterns("*.safetensors"), dirs_exist_ok=True)
    config = json.loads((partial / "config.json").read_text())
    head_size = config["hidden_size"] // config["num_attention_heads"]
    heads = config["num_attention_heads"] // config["num_key_value_heads"] * int(kv_heads)
    queries = slice(heads * head_size)
    keys = slice(int(kv_heads) * head_size)
    kept = {"q_proj": queries, "k_proj": keys, "v_proj": keys, "o_proj": (slice(None), queries)}
    weights = {}
    for name, tensor in load_file(Path(source, "model.safetensors")).items():
        layer = re.match(r"model\.layers\.(\d+)\.", name)
        if not layer or int(layer[1]) < int(layers):
            weights[name] = tensor[kept.get(name.split(".")[-2], slice(None))].contiguous()
    save_file(weights, partial / "model.safetensors")
    config.update(num_hidden_layers=int(layers), num_attention_heads=heads, num_key_value_heads=int(kv_heads), head_dim=head_size)
    (partial / "config.json").write_text(json.dumps(config))
    partial.rename(target)


if __name__ == "__main__":
    command = {"versions": versions, "gpu-memory": gpu_memory, "download": download, "truncate": truncate}[sys.argv[1]]
    print(json.dumps(command(*sys.argv[2:])))
