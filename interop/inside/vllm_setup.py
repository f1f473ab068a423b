"""Prepares the tests with a real vLLM, in its Python environment. Each command prints its result as one line of JSON.

    vllm_setup.py versions PACKAGE...        the version of each package, or null
    vllm_setup.py has-gpu
    vllm_setup.py download MODEL             the model's directory
    vllm_setup.py truncate SOURCE TARGET N   copies a model with only its first N layers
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


def has_gpu() -> bool:
    import torch
    return torch.cuda.is_available()


def download(model: str) -> str:
    import huggingface_hub
    return huggingface_hub.snapshot_download(model, allow_patterns=["*.json", "*.txt", "*.safetensors"])


def truncate(source: str, target: str, layers: str) -> None:
    from safetensors.torch import load_file, save_file

    partial = Path(target + ".part")
    shutil.copytree(source, partial, ignore=shutil.ignore_patterns("*.safetensors"), dirs_exist_ok=True)
    weights = {}
    for name, tensor in load_file(Path(source, "model.safetensors")).items():
        layer = re.match(r"model\.layers\.(\d+)\.", name)
        if not layer or int(layer[1]) < int(layers):
            weights[name] = tensor
    save_file(weights, partial / "model.safetensors")
    config = partial / "config.json"
    config.write_text(json.dumps({**json.loads(config.read_text()), "num_hidden_layers": int(layers)}))
    partial.rename(target)


if __name__ == "__main__":
    command = {"versions": versions, "has-gpu": has_gpu, "download": download, "truncate": truncate}[sys.argv[1]]
    print(json.dumps(command(*sys.argv[2:])))
