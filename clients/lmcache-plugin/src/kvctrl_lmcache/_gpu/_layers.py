"""Refuses to start an engine whose KV cache in-process LMCache would corrupt, or crash on."""

from collections.abc import Mapping
from typing import NoReturn

from .. import _refusals
from .._lmcache import CacheLayout, Connector, Engine, LayerSpec, Tensor, VllmConnector

ALTERNATIVE = "Use LMCache's MP mode (LMCacheMPConnector), or remove --kv-transfer-config"


def check(connector: Connector, engine: Engine, caches: Mapping[str, Tensor]) -> None:
    layers = specs(connector._parent)
    if reason := _parallelism_obstacle(connector, engine) or _connector_obstacle(engine, caches) or _layer_obstacle(engine, caches, layers):
        refuse(reason)


def refuse(reason: str) -> NoReturn:
    _refusals.refuse(f"in-process LMCache cannot serve this engine: {reason}.")


def specs(connector: VllmConnector) -> dict[str, LayerSpec]:
    return specs_in(connector._kv_cache_config)


def specs_in(layout: CacheLayout) -> dict[str, LayerSpec]:
    """Returns vLLM's description of each layer that has a cache of its own."""
    found: dict[str, LayerSpec] = {}
    for group in layout.kv_cache_groups:
        holder = getattr(group, "kv_cache_spec", group)  # Since vLLM 0.36, a group holds its layers' specs itself.
        found |= getattr(holder, "kv_cache_specs", None) or dict.fromkeys(group.layer_names, holder)
    return found


def _parallelism_obstacle(connector: Connector, engine: Engine) -> str | None:
    parallel = connector._vllm_config.parallel_config
    if engine.save_only_first_rank and parallel.pipeline_parallel_size > 1:
        return ("with MLA, only its first pipeline stage would store anything, so every hit would fail. "
                "Remove save_only_first_rank from lmcache.yaml")
    if parallel.decode_context_parallel_size > 1:
        return f"it expects every token on every rank, but decode context parallelism divides them. {ALTERNATIVE}"
    return None


def _is_packed(caches: Mapping[str, Tensor]) -> bool:
    """Reports whether keys and values are side by side, as they have been since vLLM 0.26."""
    return any(len(cache.shape) == 4 for cache in caches.values())


def _connector_obstacle(engine: Engine, caches: Mapping[str, Tensor]) -> str | None:
    if not _is_packed(caches):
        return None
    if engine.use_layerwise:
        return "its layerwise connectors crash on this version of vLLM. Remove use_layerwise and enable_blending from lmcache.yaml"
    if engine.config.use_gpu_connector_v3 and not engine.metadata.use_mla:
        return "its V3 connector crashes on this version of vLLM, except with MLA. Remove use_gpu_connector_v3 from lmcache.yaml"
    return None


def _layer_obstacle(engine: Engine, caches: Mapping[str, Tensor], layers: Mapping[str, LayerSpec]) -> str | None:
    if states := [name for name, spec in layers.items() if not hasattr(spec, "num_kv_heads")]:
        return f"it caches only attention layers, but {states[0]} keeps a state, as Mamba does. {ALTERNATIVE}"
    count, parts, _, heads, head_size = engine.metadata.kv_shape
    if engine.use_layerwise:
        caches = dict(list(caches.items())[:count])  # That connector ignores further layers.
    elif engine.config.use_gpu_connector_v3 and not _is_packed(caches):
        return None  # That one groups the layers by their shapes. In a packed layout, it takes the first group's strides for all.
    if len(caches) != count:
        return (f"it expects {count} layers, but vLLM has caches for {len(caches)}, as with a draft model or a sparse "
                f"attention indexer. {ALTERNATIVE}")
    expected = parts * heads * head_size * engine.metadata.kv_dtype.itemsize
    sizes = {spec.page_size_bytes // spec.block_size for name, spec in layers.items() if name in caches}
    shapes = {tuple(cache.shape[1:]) for cache in caches.values()}
    if sizes != {expected} or len(shapes) != 1:
        return (f"it copies {expected} bytes per token from every layer, but the layers have {sorted(sizes)} bytes, "
                f"in blocks of the shapes {sorted(shapes)}. {ALTERNATIVE}")
    if any(getattr(spec, "num_head_slots", None) for spec in layers.values()):
        return ("its attention backend arranges keys and values in its own way, so its chunks would give other engines wrong answers. "
                "Choose another, such as --attention-backend TRITON_ATTN")
    return None
