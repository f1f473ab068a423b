"""Tests which moves a destination accepts.

"Other programs" are those that use LMCache without vLLM. The plugin does not know their weights.
"""

import unittest
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from fakes import Memory
from kvctrl_lmcache._moves import _compatibility
from kvctrl_lmcache._sharing import _weights

CHUNK = 4


@dataclass
class Key:
    model_name: str
    chunk_hash: int
    dtype: str

    def to_string(self) -> str:
        return repr(self)


def engine(
    model: str = "m",
    dtype: str = "half",
    layers: int = 2,
    heads: int = 1,
    chunk: int = CHUNK,
    seed: int = 0,  # stands for PYTHONHASHSEED
    checksum: str = "weights",
    settings: str = "settings",
    division: str = "one rank",
    is_vllm: bool = True,
    save_unfull_chunk: bool = False,
) -> Any:
    """Returns an LMCache engine with an empty CPU cache."""
    cpu = Memory("").backend
    shape = (layers, 2, chunk, heads, 64)
    name_in_keys = model
    if is_vllm:
        _weights.of(cpu).identity = _weights.Identity(settings, checksum, division)
        name_in_keys = f"{model}{shape}{settings}"

    def process_tokens(tokens: list[int]) -> list[tuple[int, int, Key]]:
        """Returns the start, the end and the key of each full chunk."""
        chunks = []
        for end in range(chunk, len(tokens) + 1, chunk):
            prefix_hash = hash((seed, *tokens[:end]))
            chunks.append((end - chunk, end, Key(name_in_keys, prefix_hash, dtype)))
        return chunks

    return SimpleNamespace(
        metadata=SimpleNamespace(model_name=model, kv_dtype=dtype, kv_shape=shape),
        storage_manager=SimpleNamespace(local_cpu_backend=cpu),
        config=SimpleNamespace(chunk_size=chunk, save_unfull_chunk=save_unfull_chunk),
        token_database=SimpleNamespace(process_tokens=process_tokens),
    )


def move(source: Any, destination: Any, has_plugin: bool = True, lengths: tuple[int, ...] = (CHUNK,)) -> None:
    """Runs the destination's check of a move whose chunks have these lengths. has_plugin refers to the source."""
    _, _, key = source.token_database.process_tokens([1] * source.config.chunk_size)[0]
    description = _compatibility.describe(source) if has_plugin else {}
    _compatibility.check_move(destination, description, key, list(lengths))


class MoveTest(unittest.TestCase):
    def test_equal_engines(self) -> None:
        move(engine(), engine())
        move(engine(is_vllm=False), engine(is_vllm=False))

    def test_unlike_engines_are_refused_in_both_directions(self) -> None:
        for other, reason in (
            (engine(model="n"), "it runs . with half, and the source"),
            (engine(dtype="float"), "it runs m with"),
            (engine(layers=1, heads=2), "same parallelism"),
            (engine(chunk=2 * CHUNK), "chunk_size"),
            (engine(seed=123), "PYTHONHASHSEED"),
            (engine(checksum="tuned"), "other weights"),
            (engine(settings="yarn"), "other settings"),
            (engine(checksum="half", division="two"), "divide the weights"),
        ):
            with self.subTest(reason):
                self.assertRaisesRegex(RuntimeError, f"cannot use the chunks.*{reason}", move, engine(), other)
                self.assertRaisesRegex(RuntimeError, f"cannot use the chunks.*{reason}", move, other, engine())

    def test_vllm_and_other_programs_exchange_nothing(self) -> None:
        self.assertRaisesRegex(RuntimeError, "not vLLM", move, engine(), engine(is_vllm=False))
        self.assertRaisesRegex(RuntimeError, "other settings", move, engine(is_vllm=False), engine())

    def test_only_other_programs_move_to_an_unmodified_destination(self) -> None:
        _compatibility.check_destination(engine(is_vllm=False), {}, "peer")
        self.assertRaisesRegex(RuntimeError, "has no engine plugin", _compatibility.check_destination, engine(), {}, "peer")
        _compatibility.check_destination(engine(), _compatibility.CAPABILITIES, "peer")

    def test_other_programs_compare_their_hashes_too(self) -> None:
        with self.assertRaisesRegex(RuntimeError, "PYTHONHASHSEED"):
            move(engine(is_vllm=False), engine(is_vllm=False, seed=123))

    def test_only_other_programs_accept_an_unmodified_source(self) -> None:
        source = engine(is_vllm=False)
        move(source, engine(is_vllm=False), has_plugin=False)
        with self.assertRaisesRegex(RuntimeError, "no engine plugin"):
            move(source, engine(), has_plugin=False)
        with self.assertRaisesRegex(RuntimeError, "it runs n"):
            move(source, engine(is_vllm=False, model="n"), has_plugin=False)
        with self.assertRaisesRegex(RuntimeError, "compressed"):
            move(source, engine(is_vllm=False), has_plugin=False, lengths=(1000,))

    def test_partial_chunk_needs_a_destination_that_looks_for_it(self) -> None:
        source = engine(save_unfull_chunk=True)
        move(source, engine())
        move(source, engine(save_unfull_chunk=True), lengths=(CHUNK, 1))
        self.assertRaisesRegex(RuntimeError, "save_unfull_chunk", move, source, engine(), lengths=(CHUNK, 1))


if __name__ == "__main__":
    unittest.main()
