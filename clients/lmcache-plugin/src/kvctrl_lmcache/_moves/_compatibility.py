"""Decides whether the destination of a move could find and read the source's chunks.

Each engine describes what it computes: the keys of a fixed prompt, the shape of a chunk and the identity of its weights.
The source sends its description with the chunks, and the destination compares it with its own. A peer does the same with
that of a reader.
"""

import hashlib
import json
from collections.abc import Container, Mapping

from .._lmcache import Engine, Key
from .._sharing import _labels, _weights

KEY_FORMAT = "kvctrl_key_format"
# The fields that a destination adds to its response to a probe. Only a source with the plugin of 0.17 reads the second.
CAPABILITIES = {KEY_FORMAT: 2, "kvctrl_marks_lossy": True}

UNREPAIRED = "has no engine plugin"


def describe(engine: Engine) -> dict[str, str]:
    """Later releases may add entries, but must keep the spelling of these, and how the keys are combined."""
    metadata, identity = engine.metadata, _weights.of(engine.storage_manager.local_cpu_backend).identity
    keys = "".join(key.to_string() for key in _sample_keys(engine))
    return {
        "model": f"{metadata.model_name} with {metadata.kv_dtype}",
        "shape": "x".join(map(str, metadata.kv_shape)),
        "keys": hashlib.sha256(keys.encode()).hexdigest()[:16],
        "settings": identity.settings,
        "samples": identity.checksum,
        "division": identity.division,
        "further_settings": identity.further_settings,
        KEY_FORMAT: str(CAPABILITIES[KEY_FORMAT]),
    }


def describe_source(engine: Engine, keys: list[Key]) -> dict[str, str]:
    """Only a move can carry an adapter's chunks, because a request with an adapter does not read from peers."""
    return describe(engine) | {"adapters": json.dumps(_labels.adapters_of(keys))}


def weights_in(description: Mapping[str, str]) -> _weights.Identity:
    return _weights.Identity(description.get("settings", ""), description.get("samples", ""), description.get("division", ""),
                             description.get("further_settings", ""), json.loads(description.get("adapters", "{}")))


def check_destination(engine: Engine, response: Container[str], peer: str) -> None:
    """Raises an error if the response to a probe shows an engine that would accept the chunks unchecked."""
    if KEY_FORMAT not in response and is_repaired(engine):
        # kvctrl matches "cannot use the chunks", so do not reword it.
        raise RuntimeError(f"the destination {peer} cannot use the chunks, because it {UNREPAIRED}; nothing was transferred")


def check_move(engine: Engine, source: Mapping[str, str], key: Key, lengths: list[int]) -> None:
    """Raises an error unless the engine could use the chunks. An unmodified source sends no description."""
    if is_repaired(engine) and KEY_FORMAT not in source:
        _weights.refuse(f"the source {UNREPAIRED}")
    if source:
        check_description(describe(engine), source)
    elif (key.model_name, key.dtype) != (engine.metadata.model_name, engine.metadata.kv_dtype):
        _weights.refuse(f"it runs {describe(engine)['model']}, and the source {key.model_name} with {key.dtype}")
    if max(lengths) > engine.config.chunk_size:  # An unmodified source gives the length of a compressed chunk in bytes.
        raise RuntimeError("the chunks are compressed, or larger than its own")
    if min(lengths) < engine.config.chunk_size and not engine.config.save_unfull_chunk:
        raise RuntimeError("the prompt ends with a partial chunk, which it would not find without save_unfull_chunk")
    _weights.of(engine.storage_manager.local_cpu_backend).check(weights_in(source))


def check_description(own: Mapping[str, str], other: Mapping[str, str], role: str = _weights.SOURCE) -> None:
    if own["model"] != other["model"]:
        _weights.refuse(f"it runs {own['model']}, and {role} {other['model']}")
    if own["shape"] != other["shape"]:
        _weights.refuse(f"its chunks have the shape {own['shape']}, and {role}'s {other['shape']}; "
                        "give both engines the same parallelism and chunk_size")
    # Keys also depend on the settings and the number of ranks, for which the check of the weights has a better reason.
    if own["keys"] != other["keys"] and weights_in(own) == weights_in(other):
        _weights.refuse("it computes other keys for the same tokens; give both engines the same PYTHONHASHSEED and "
                        "pre_caching_hash_algorithm")


def is_repaired(engine: Engine) -> bool:
    """Reports whether the engine's keys are set apart from those of unmodified engines, as they are in vLLM."""
    return _sample_keys(engine)[0].model_name != engine.metadata.model_name


def _sample_keys(engine: Engine) -> list[Key]:
    return [key for _, _, key in engine.token_database.process_tokens([0] * 2 * engine.config.chunk_size)]
