"""Tests the digests by which a move's destination decides whether the source has the same weights and settings."""

import unittest
from types import SimpleNamespace
from typing import cast
from unittest import mock

from kvctrl_lmcache._lmcache import Model, VllmConfig
from kvctrl_lmcache._sharing import _checksum, _weights
from kvctrl_lmcache._sharing._weights import Identity

# The configuration files of the models, by file name, repository and revision.
FILES = {
    ("config.json", "org/model", "first"): {"rope_theta": 1, "vocab_size": 8},
    ("config.json", "org/model", "new readme"): {"vocab_size": 8, "rope_theta": 1},
    ("config.json", "org/model", "new rope"): {"rope_theta": 2, "vocab_size": 8},
    ("config.json", "org/config", "first"): {"rope_theta": 3, "vocab_size": 8},
    ("params.json", "org/mistral", "first"): {"rope_theta": 1},
    ("params.json", "org/mistral", "new rope"): {"rope_theta": 2},
}
DEFAULT_MODEL_CONFIG: dict[str, object] = {
    "model": "org/model",
    "revision": "first",
    "dtype": "torch.bfloat16",
    "quantization": None,
    "quantization_config": None,
    "hf_overrides": {},
    "hf_config_path": None,
    "multimodal_config": None,
}
DEFAULT_MULTIMODAL_CONFIG: dict[str, object] = {
    "mm_processor_kwargs": None,
    "media_io_kwargs": {},
    "video_pruning_rate": None,
    "video_pruning_method": "evs",
}


def settings(cache_dtype: str = "auto", has_long_rope: bool = False, **changes: object) -> str:
    """Returns the digest of an engine's settings. The changes apply to DEFAULT_MODEL_CONFIG."""
    config = SimpleNamespace(
        model_config=SimpleNamespace(**(DEFAULT_MODEL_CONFIG | changes)),
        cache_config=SimpleNamespace(cache_dtype=cache_dtype),
    )
    repositories = SimpleNamespace(get_hf_file_to_dict=lambda *location: FILES.get(location))
    with mock.patch.dict("sys.modules", {"vllm.transformers_utils.repo_utils": repositories}):
        return _weights.digest_settings(cast(VllmConfig, config), has_long_rope)


def media(**changes: object) -> str:
    """Returns the digest of a multimodal engine's settings. The changes apply to DEFAULT_MULTIMODAL_CONFIG."""
    return settings(multimodal_config=SimpleNamespace(**(DEFAULT_MULTIMODAL_CONFIG | changes)))


def checksum_of(model: SimpleNamespace) -> tuple[str, bool]:
    """Returns a model's checksum, and whether it covers all weights.

    Bytes stand in for tensors here. interop/inside/test_checksum.py tests the checksum with real ones.
    """
    with mock.patch.object(_checksum, "_reduce", lambda tensor: [tensor]):
        return _checksum.of_model(cast(Model, model))


def checksum(weight: bytes = b"w", k_scale: bytes = b"1", rope_table: bytes = b"r") -> str:
    """Returns the checksum of a model with one parameter and two buffers."""
    buffers = [("attn._k_scale", k_scale), ("rope.cos_sin_cache", rope_table)]
    model = SimpleNamespace(parameters=lambda: [weight], modules=lambda: [], named_buffers=lambda: buffers)
    digest, _ = checksum_of(model)
    return digest


class IdentityTest(unittest.TestCase):
    def test_equal_settings(self) -> None:
        digests = {
            settings(cache_dtype="bfloat16"),
            settings(revision="new readme"),
            settings(hf_overrides=None),
            media(),
        }
        self.assertEqual(digests, {settings()})

    def test_different_settings(self) -> None:
        digests = [
            settings(),
            settings(revision="new rope"),
            settings(hf_config_path="org/config"),
            settings(cache_dtype="fp8"),
            settings(quantization="fp8"),
            settings(hf_overrides={"rope_theta": 1}),
            settings(has_long_rope=True),
            settings(quantization="fp8", quantization_config=SimpleNamespace(ignore=["attn"])),
            media(video_pruning_rate=0.5),
            media(mm_processor_kwargs={"max_pixels": 1}),
            media(media_io_kwargs={"video": {"num_frames": 1}}),
            settings(model="org/mistral"),
            settings(model="org/mistral", revision="new rope"),
        ]
        self.assertEqual(len(set(digests)), len(digests))

    def test_checksum_covers_what_decides_the_values_of_a_chunk(self) -> None:
        self.assertEqual(len({checksum(), checksum(weight=b"x"), checksum(k_scale=b"2")}), 3)

    def test_checksum_ignores_buffers_that_change_while_the_engine_runs(self) -> None:
        self.assertEqual(checksum(rope_table=b"in another data type"), checksum())

    def test_checksum_of_offloaded_layers_ignores_their_shared_buffer(self) -> None:
        def offloaded(weight: bytes, buffer: bytes) -> str:
            """Returns the checksum of a model whose weight is in CPU memory, and whose parameter is a shared buffer."""
            offloader = SimpleNamespace(_param=buffer, _cpu_storage=weight)
            layer = SimpleNamespace(_param_offloaders={"weight": offloader})
            package = SimpleNamespace(get_offloader=lambda: SimpleNamespace(module_offloaders=[layer]))
            with mock.patch.dict("sys.modules", {"vllm.model_executor.offloader.base": package}):
                return checksum(weight=buffer)

        self.assertEqual(offloaded(b"w", buffer=b"this layer"), checksum(weight=b"w"))
        self.assertEqual(offloaded(b"w", buffer=b"another layer"), checksum(weight=b"w"))
        self.assertNotEqual(offloaded(b"x", buffer=b"w"), checksum(weight=b"w"))

    def test_checksum_reads_wrapped_experts_but_does_not_vouch_for_them(self) -> None:
        def model_with_experts(data: bytes) -> SimpleNamespace:
            experts = SimpleNamespace(w13_weight=SimpleNamespace(storage=SimpleNamespace(data=data)))
            return SimpleNamespace(parameters=lambda: [], named_buffers=lambda: [], modules=lambda: [experts])

        old_checksum, is_complete = checksum_of(model_with_experts(b"old"))
        new_checksum, _ = checksum_of(model_with_experts(b"new"))
        self.assertNotEqual(old_checksum, new_checksum)
        self.assertFalse(is_complete)

    def test_no_move_ends_before_the_weights_are_known(self) -> None:
        with self.assertRaisesRegex(RuntimeError, "not finished starting"):
            _weights.Weights().check(Identity("s", "checksum"))

    def test_no_move_ends_during_a_reset(self) -> None:
        old, new = Identity("s", "old"), Identity("s", "new")
        weights = _weights.Weights()
        weights.identity = old
        weights.check(old)
        with weights.changing_to(new):
            for source in old, new:
                self.assertRaisesRegex(RuntimeError, "being reset", weights.accepting(source).__enter__)
        self.assertRaisesRegex(RuntimeError, "other weights", weights.accepting(old).__enter__)
        weights.check(new)


if __name__ == "__main__":
    unittest.main()
