"""Stands for a third party's vLLM plugin. Only the tests that put this directory on PYTHONPATH load it.

These files in the engine's directory control it:

    merge       if it exists at the start, the weights are changed after they have been loaded
    update      changes them again, without a word to vLLM, and is then deleted
    new-config  replaces the model's config.json while the weights are loaded
    hub         has the URL of a stand-in for the Hub, which the engine then uses although the tests are offline
"""

import importlib
import shutil
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch


def change(model: torch.nn.Module, part: str) -> None:
    with torch.inference_mode():
        next(weight for name, weight in model.named_parameters() if part in name).neg_()


def follow_updates(model: torch.nn.Module) -> None:
    while not Path("update").exists():
        time.sleep(0.1)
    change(model, "o_proj")
    Path("update").unlink()


def patch(load: Callable[..., torch.nn.Module]) -> Callable[..., torch.nn.Module]:
    def load_model(loader: object, vllm_config: Any, *args: object, **kwargs: object) -> torch.nn.Module:
        model = load(loader, vllm_config, *args, **kwargs)
        if Path("merge").exists():
            change(model, "down_proj")
        if Path("new-config").exists():
            shutil.move("new-config", Path(vllm_config.model_config.model, "config.json"))
        threading.Thread(target=follow_updates, args=(model,), daemon=True).start()
        return model

    return load_model


def register() -> None:
    loader = importlib.import_module("vllm.model_executor.model_loader.base_loader").BaseModelLoader
    loader.load_model = patch(loader.load_model)
    if Path("hub").exists():  # The fork server has already read the environment.
        constants: Any = importlib.import_module("huggingface_hub.constants")
        url = Path("hub").read_text()
        constants.HF_HUB_OFFLINE, constants.ENDPOINT, constants.HF_HUB_CACHE = False, url, str(Path("hub-cache").resolve())
        constants.HUGGINGFACE_CO_URL_TEMPLATE = url + "/{repo_id}/resolve/{revision}/{filename}"
        importlib.import_module("vllm.transformers_utils.repo_utils").hf_api().endpoint = url
