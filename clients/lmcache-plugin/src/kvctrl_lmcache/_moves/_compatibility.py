"""Decides whether the destination of a move could find and read the source's chunks.

Each engine describes what it computes: the keys of a fixed prompt, the shape of a chunk and the identity of its weights.
The source sends its description with the chunks, and the destination compares it with its own.
"""

from collections.abc import Mapping

from .._lmcache import Engine, Key
from .._sharing import _weights

CHECKS_MOVES = "kvctrl_checks_moves"  # a field in the response to a probe, which older plugins omit
OUTDATED = "has no engine plugin, or one older than 0.13.0"


def describe(engine: Engine) -> dict[str, str]:
    """Later releases may add entries, but must keep the spelling of these."""
    metadata, identity = engine.metadata, _weights.of(engine.storage_manager.local_cpu_backend).identity
    return {
        "model": f"{metadata.model_name} with {metadata.kv_dtype}",
        "shape": "x".join(map(str, metadata.kv_shape)),
        "keys": _weights.combine(key.to_string() for key in _sample_keys(engine)),
        "settings": identity.settings,
        "samples": identity.samples,
    }


def weights_in(description: Mapping[str, str]) -> _weights.Identity:
    return _weights.Identity(description.get("settings", ""), description.get("samples", ""))


def check_move(engine: Engine, source: Mapping[str, str], key: Key, lengths: list[int]) -> None:
    """Raises an error unless the engine could use the chunks. An unmodified or outdated source sends no description."""
    if source:
        check_description(describe(engine), source)
    elif is_repaired(engine):
        raise RuntimeError(f"the source {OUTDATED}, so its chunks could give wrong answers")
    elif (key.model_name, key.dtype) != (engine.metadata.model_name, engine.metadata.kv_dtype):
        raise RuntimeError(f"it runs {describe(engine)['model']}, and the source {key.model_name} with {key.dtype}")
    if max(lengths) > engine.config.chunk_size:  # An unmodified source gives the length of a compressed chunk in bytes.
        raise RuntimeError("the chunks are compressed, or larger than its own")
    if min(lengths) < engine.config.chunk_size and not engine.config.save_unfull_chunk:
        raise RuntimeError("the prompt ends with a partial chunk, which it would not find without save_unfull_chunk")
    _weights.of(engine.storage_manager.local_cpu_backend).check(weights_in(source))


def check_description(own: Mapping[str, str], source: Mapping[str, str]) -> None:
    if own["model"] != source["model"]:
        raise RuntimeError(f"it runs {own['model']}, and the source {source['model']}")
    if own["shape"] != source["shape"]:
        raise RuntimeError(f"its chunks have the shape {own['shape']}, and the source's {source['shape']}; "
                           "give both engines the same parallelism and chunk_size")
    if own["keys"] != source["keys"]:
        raise RuntimeError("it computes other keys for the same tokens; give both engines the same PYTHONHASHSEED and "
                           "pre_caching_hash_algorithm")


def is_repaired(engine: Engine) -> bool:
    """Reports whether the engine's keys are set apart from those of unmodified engines, as they are in vLLM."""
    return _sample_keys(engine)[0].model_name != engine.metadata.model_name


def _sample_keys(engine: Engine) -> list[Key]:
    return [key for _, _, key in engine.token_database.process_tokens([0] * 2 * engine.config.chunk_size)]
