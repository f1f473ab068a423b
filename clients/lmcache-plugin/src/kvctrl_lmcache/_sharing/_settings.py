"""Digests the settings that change an engine's KV cache. Call these functions at the start, because the files may be replaced later.

Any change to a digest makes shared stores start cold, and ends the moves and reads between engines with the old and the new plugin.
"""

import contextlib
import glob
import hashlib
import logging
import os
import re
import uuid
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from .. import _upstream
from .._gpu import _layers
from .._lmcache import CacheLayout, MediaConfig, Model, ModelConfig, VllmConfig
from . import _digests
from ._weights import digest

# Attributes of a model's modules that depend on --max-model-len. With Phi-3's long RoPE, it decides which of two tables
# encodes every position, and above 32,768, it turns on Llama 4's temperature tuning.
LONG_ROPE, TEMPERATURE_TUNING = "use_long_rope", "attn_temperature_tuning"
PROCESSOR_FILES = "preprocessor_config.json", "video_preprocessor_config.json", "processor_config.json"
RELATIVE_IMPORT = re.compile(rb"^\s*from\s+\.(\w+)\s+import", re.MULTILINE)  # Transformers fetches these modules too.
FURTHER_OPTIONS = {
    "attention_config": ("indexer_kv_dtype", "use_non_causal"),
    "cache_config": ("kv_cache_dtype_skip_layers", "mamba_cache_dtype", "mamba_ssm_cache_dtype"),
    "model_config": ("disable_sliding_window", "model_class_overrides"),
}
LAYER_FIELDS = ("block_size", "page_size_bytes", "num_kv_heads", "head_size", "dtype", "shapes", "dtypes", "cache_dtype_str", "sliding_window",
                "attention_chunk_size", "bounded_replay")

_logger = logging.getLogger(__package__)


def read_config(original: Callable[..., None], model: ModelConfig, *args: object, **kwargs: object) -> None:
    """Records the files that vLLM is about to read, minutes before they are digested. The record travels with the configuration."""
    directories = {str(path) for path in (model.model, model.hf_config_path) if path}
    files = _hash_files(directories, model.trust_remote_code)
    original(model, *args, **kwargs)
    model.kvctrl_files = directories, files


def _hash_files(directories: Iterable[str], has_code: bool) -> dict[str, str]:
    """A repository of the Hub has none. Its files are read by the commit that vLLM has resolved."""
    digests = {}
    for directory in directories:
        for pattern in "config.json", "params.json", *PROCESSOR_FILES, *(["*.py"] if has_code else []):
            for path in glob.glob(os.path.join(glob.escape(directory), pattern)):
                with contextlib.suppress(OSError):
                    digests[path] = hashlib.sha256(Path(path).read_bytes()).hexdigest()
    return digests


def switches_of(model: Model) -> set[str]:
    return {name for module in model.modules() for name in (LONG_ROPE, TEMPERATURE_TUNING) if getattr(module, name, False)}


def digest_basic(config: VllmConfig, switches: set[str]) -> str:
    """Covers what the weights cannot show, such as the base of RoPE."""
    model = config.model_config
    dtype = str(model.dtype).removeprefix("torch.")
    cache_dtype = {"auto": dtype, "fp8": "fp8_e4m3"}.get(config.cache_config.cache_dtype, config.cache_config.cache_dtype)
    quantization = model.quantization, repr(model.quantization_config)  # The second selects what is quantized at the start.
    location = model.hf_config_path or model.model, getattr(model, "_hf_config_revision", None) or model.revision
    contents = read_json("config.json", *location) or read_json("params.json", *location)  # The second is Mistral's format.
    return digest([dtype, cache_dtype, quantization, model.hf_overrides or {}, contents, LONG_ROPE in switches,
                   _media_settings(model.multimodal_config)])


def digest_further(config: VllmConfig, switches: set[str]) -> str:
    """Omits the options that are unset, so that a release of vLLM which lacks one computes the same digest."""
    model = config.model_config
    settings = {name: getattr(getattr(config, part), name, None) for part, names in FURTHER_OPTIONS.items() for name in names}
    settings[TEMPERATURE_TUNING] = TEMPERATURE_TUNING in switches
    settings["stages"] = os.environ.get("VLLM_PP_LAYER_PARTITION")
    if model.multimodal_config is not None:
        settings |= {name: read_json(name, model.model, model.revision) for name in PROCESSOR_FILES}
        settings["mm_encoder_attn_dtype"] = getattr(model.multimodal_config, "mm_encoder_attn_dtype", None)
    if callable(model.hf_overrides):  # The basic settings have only its name.
        settings["hf_overrides"] = model.hf_config.to_json_string()
    if model.trust_remote_code:
        settings["code"] = _digest_code(model, [vars(model.hf_config), *map(settings.get, PROCESSOR_FILES)])
    patterns = "params.json", *(["*.py"] if model.trust_remote_code else [])  # With Mistral's format, vLLM ignores config.json.
    if files := _digests.examine(sorted(path for pattern in patterns for path in glob.glob(os.path.join(glob.escape(model.model), pattern)))):
        settings["files"] = _digests.of_files(files)
    directories, first_files = getattr(model, "kvctrl_files", ((), {}))
    if _hash_files(directories, model.trust_remote_code) != first_files:
        _logger.warning("kvctrl-lmcache: the model's configuration has changed during the start, so no other engine shares this one's chunks. "
                        "Restart it")
        settings["run"] = uuid.uuid4().hex
    return digest([{name: value for name, value in settings.items() if value and value != "auto"}])


def digest_layers(layouts: Iterable[CacheLayout]) -> str:
    """Covers which layers each rank has, and how it arranges them. An MP server's keys have only the number of ranks."""
    return digest([[getattr(layout, "kv_cache_layout", None), [group.layer_names for group in layout.kv_cache_groups],
                    _describe_layers(_layers.specs_in(layout))] for layout in layouts])


def _describe_layers(specs: Mapping[str, object]) -> dict[str, list[str]]:
    return {layer: [type(spec).__name__, *(str(getattr(spec, name, None)) for name in LAYER_FIELDS)] for layer, spec in specs.items()}


def _digest_code(model: ModelConfig, configs: Iterable[object]) -> list[str]:
    """Covers custom code, which can come from the Hub. Its classes are named [REPOSITORY--]MODULE.CLASS."""
    read = _upstream.get("get_hf_file_bytes")
    sources: dict[tuple[str, str], bytes] = {}

    def add(repository: str, module: str) -> None:
        if (repository, module) not in sources:
            revision = model.code_revision or (model.revision if repository == model.model else None)
            sources[repository, module] = source = read(f"{module}.py", repository, _commit(revision)) or b""
            for imported in RELATIVE_IMPORT.findall(source):
                add(repository, imported.decode())

    classes = (name for config in configs if isinstance(config, dict) for name in (config.get("auto_map") or {}).values())
    for name in (name for name in classes if isinstance(name, str)):  # A tokenizer has a list, and does not affect the chunks.
        repository, _, module = name.rpartition(".")[0].rpartition("--")
        add(repository or model.model, module)
    return sorted(hashlib.sha256(source).hexdigest() for source in sources.values())


def _media_settings(media: MediaConfig | None) -> object:
    """An image's ID covers the options of its request, but not those of the engine, such as max_pixels."""
    if media is None:
        return None
    pruning = (media.video_pruning_rate, media.video_pruning_method) if media.video_pruning_rate else None
    settings = media.mm_processor_kwargs or None, media.media_io_kwargs or None, pruning
    return settings if any(settings) else None


def read_json(name: str, model: str, revision: str | None) -> object:
    """Returns a file's contents, because the loaded configuration also depends on the release of Transformers."""
    return _upstream.get("get_hf_file_to_dict")(name, model, _commit(revision))


def _commit(revision: str | None) -> str | None:
    """vLLM resolves a branch once, but the Hub's cache would look it up again."""
    return getattr(revision, "resolved", revision)
