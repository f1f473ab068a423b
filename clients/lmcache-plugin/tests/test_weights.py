"""Tests which weights a destination takes for its own."""

import unittest
from types import SimpleNamespace
from typing import cast
from unittest import mock

from kvctrl_lmcache._lmcache import Model, VllmConfig
from kvctrl_lmcache._sharing import _checksum, _weights
from kvctrl_lmcache._sharing._weights import Identity

FILES = {  # by name, repository and revision
    ("config.json", "org/model", "first"): {"rope_theta": 1, "vocab_size": 8},
    ("config.json", "org/model", "new readme"): {"vocab_size": 8, "rope_theta": 1},
    ("config.json", "org/model", "new rope"): {"rope_theta": 2, "vocab_size": 8},
    ("config.json", "org/config", "first"): {"rope_theta": 3, "vocab_size": 8},
    ("params.json", "org/mistral", "first"): {"rope_theta": 1},
    ("params.json", "org/mistral", "new rope"): {"rope_theta": 2},
}


def settings(cache_dtype: str = "auto", has_long_rope: bool = False, **changes: object) -> str:
    model: dict[str, object] = {"model": "org/model", "revision": "first", "dtype": "torch.bfloat16", "quantization": None,
                                "quantization_config": None, "hf_overrides": {}, "hf_config_path": None, "multimodal_config": None}
    config = SimpleNamespace(model_config=SimpleNamespace(**model | changes), cache_config=SimpleNamespace(cache_dtype=cache_dtype))
    repositories = SimpleNamespace(get_hf_file_to_dict=lambda *location: FILES.get(location))
    with mock.patch.dict("sys.modules", {"vllm.transformers_utils.repo_utils": repositories}):
        return _weights.digest_settings(cast(VllmConfig, config), has_long_rope)


def media(**changes: object) -> str:
    defaults: dict[str, object] = {"mm_processor_kwargs": None, "media_io_kwargs": {}, "video_pruning_rate": None, "video_pruning_method": "evs"}
    return settings(multimodal_config=SimpleNamespace(**defaults | changes))


def checksum(weight: bytes = b"w", k_scale: bytes = b"1", rope_table: bytes = b"r") -> str:
    """interop/inside/test_checksum.py tests it with real tensors."""
    model = SimpleNamespace(parameters=lambda: [weight], modules=list,
                            named_buffers=lambda: [("attn._k_scale", k_scale), ("rope.cos_sin_cache", rope_table)])
    with mock.patch.object(_checksum, "_reduce", lambda tensor: [tensor]):
        return _checksum.of_model(cast(Model, model))[0]


class IdentityTest(unittest.TestCase):
    def test_equal_settings(self) -> None:
        self.assertEqual({settings(cache_dtype="bfloat16"), settings(revision="new readme"), settings(hf_overrides=None), media()},
                         {settings()})

    def test_different_settings(self) -> None:
        digests = [settings(), settings(revision="new rope"), settings(hf_config_path="org/config"), settings(cache_dtype="fp8"),
                   settings(quantization="fp8"), settings(hf_overrides={"rope_theta": 1}), settings(has_long_rope=True),
                   settings(quantization="fp8", quantization_config=SimpleNamespace(ignore=["attn"])), media(video_pruning_rate=0.5),
                   media(mm_processor_kwargs={"max_pixels": 1}), media(media_io_kwargs={"video": {"num_frames": 1}}),
                   settings(model="org/mistral"), settings(model="org/mistral", revision="new rope")]
        self.assertEqual(len(set(digests)), len(digests))

    def test_checksum_covers_what_decides_the_values_of_a_chunk(self) -> None:
        self.assertEqual(len({checksum(), checksum(weight=b"x"), checksum(k_scale=b"2")}), 3)

    def test_checksum_ignores_buffers_that_change_while_the_engine_runs(self) -> None:
        self.assertEqual(checksum(rope_table=b"in another data type"), checksum())

    def test_checksum_of_offloaded_layers_ignores_their_shared_buffer(self) -> None:
        def offloaded(weight: bytes, buffer: bytes) -> str:
            layer = SimpleNamespace(_param_offloaders={"weight": SimpleNamespace(_param=buffer, _cpu_storage=weight)})
            package = SimpleNamespace(get_offloader=lambda: SimpleNamespace(module_offloaders=[layer]))
            with mock.patch.dict("sys.modules", {"vllm.model_executor.offloader.base": package}):
                return checksum(weight=buffer)

        self.assertEqual({offloaded(b"w", b"this layer"), offloaded(b"w", b"another layer")}, {checksum(weight=b"w")})
        self.assertNotEqual(offloaded(b"x", b"w"), checksum(weight=b"w"))

    def test_checksum_reads_wrapped_experts_but_does_not_vouch_for_them(self) -> None:
        def of(data: bytes) -> tuple[str, bool]:
            experts = SimpleNamespace(w13_weight=SimpleNamespace(storage=SimpleNamespace(data=data)))
            with mock.patch.object(_checksum, "_reduce", lambda tensor: [tensor]):
                return _checksum.of_model(cast(Model, SimpleNamespace(parameters=list, named_buffers=list, modules=lambda: [experts])))

        self.assertNotEqual(of(b"old")[0], of(b"new")[0])
        self.assertFalse(of(b"old")[1])

    def test_no_move_ends_before_the_weights_are_known(self) -> None:
        self.assertRaisesRegex(RuntimeError, "not finished starting", _weights.Weights().check, Identity("s", "checksum"))

    def test_no_move_ends_during_a_reset(self) -> None:
        weights, old, new = _weights.Weights(), Identity("s", "old"), Identity("s", "new")
        weights.identity = old
        weights.check(old)
        with weights.changing_to(new):
            for source in old, new:
                self.assertRaisesRegex(RuntimeError, "being reset", weights.accepting(source).__enter__)
        self.assertRaisesRegex(RuntimeError, "other weights", weights.accepting(old).__enter__)
        weights.check(new)


if __name__ == "__main__":
    unittest.main()
