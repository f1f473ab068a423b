"""Tests the digests by which a move's destination decides whether the source has the same weights and settings."""

import tempfile
import threading
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from kvctrl_lmcache._lmcache import CacheLayout, Model, VllmConfig
from kvctrl_lmcache._sharing import _checksum, _settings, _weights
from kvctrl_lmcache._sharing._weights import Identity

# The configuration files of the models, by file name, repository and revision.
FILES = {
    ("config.json", "org/model", "first"): {"rope_theta": 1, "vocab_size": 8},
    ("config.json", "org/model", "new readme"): {"vocab_size": 8, "rope_theta": 1},
    ("config.json", "org/model", "new rope"): {"rope_theta": 2, "vocab_size": 8},
    ("config.json", "org/config", "first"): {"rope_theta": 3, "vocab_size": 8},
    ("params.json", "org/mistral", "first"): {"rope_theta": 1},
    ("params.json", "org/mistral", "new rope"): {"rope_theta": 2},
    ("preprocessor_config.json", "org/model", "fewer pixels"): {"max_pixels": 1},
    ("processor_config.json", "org/model", "custom processor"): {"auto_map": {"AutoProcessor": "org/code--processing.Processor"}},
    ("config.json", "org/model", "fewer pixels"): {"rope_theta": 1, "vocab_size": 8},
}
HEADS = {"org/code": "first"}  # the latest commit of each repository
DEFAULT_MODEL_CONFIG: dict[str, object] = {
    "model": "org/model",
    "revision": "first",
    "code_revision": None,
    "dtype": "torch.bfloat16",
    "quantization": None,
    "quantization_config": None,
    "hf_overrides": {},
    "hf_config_path": None,
    "multimodal_config": None,
    "trust_remote_code": False,
}
DEFAULT_MULTIMODAL_CONFIG: dict[str, object] = {
    "mm_processor_kwargs": None,
    "media_io_kwargs": {},
    "video_pruning_rate": None,
    "video_pruning_method": "evs",
}


def read_code(name: str, repository: str, revision: str | None) -> bytes:
    """Only the module layers, which the others import, differs between commits. A new README does not change it."""
    commit = (revision or HEADS[repository]).replace("new readme", "first")
    return f"from .modeling import Model  # {commit}".encode() if name == "layers.py" else b"from .layers import Attention"


def settings(cache_dtype: str = "auto", switch: str = "", cache: dict[str, object] | None = None, **changes: object) -> tuple[str, str]:
    """Returns the digests of an engine's basic and further settings. The changes apply to DEFAULT_MODEL_CONFIG."""
    config = cast(VllmConfig, SimpleNamespace(
        model_config=SimpleNamespace(**(DEFAULT_MODEL_CONFIG | changes)),
        cache_config=SimpleNamespace(cache_dtype=cache_dtype, **(cache or {})),
        attention_config=SimpleNamespace(),
    ))
    switches = _settings.switches_of(cast(Model, SimpleNamespace(modules=lambda: [object(), SimpleNamespace(**{switch: True})])))
    repositories = SimpleNamespace(get_hf_file_to_dict=lambda *location: FILES.get(location),
                                   get_hf_file_bytes=read_code)
    with mock.patch.dict("sys.modules", {"vllm.transformers_utils.repo_utils": repositories}):
        return _settings.digest_basic(config, switches), _settings.digest_further(config, switches)


def media(revision: str = "first", **changes: object) -> tuple[str, str]:
    """Returns the digests of a multimodal engine's settings. The changes apply to DEFAULT_MULTIMODAL_CONFIG."""
    return settings(revision=revision, multimodal_config=SimpleNamespace(**(DEFAULT_MULTIMODAL_CONFIG | changes)))


def layers(*ranks: list[str], layout: str = "LBNHC", **changes: object) -> str:
    """Returns the digest of the layers that each rank has."""
    spec = SimpleNamespace(**({"block_size": 16, "num_kv_heads": 2} | changes))
    groups = ([SimpleNamespace(layer_names=names, kv_cache_spec=spec)] for names in ranks)
    return _settings.digest_layers(cast(CacheLayout, SimpleNamespace(kv_cache_groups=each, kv_cache_layout=layout)) for each in groups)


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
            settings(cache={"mamba_cache_dtype": "auto", "kv_cache_dtype_skip_layers": []}),
        }
        self.assertEqual(digests, {settings()})

    def test_branch_stays_at_the_commit_that_vllm_has_resolved(self) -> None:
        branch = type("ResolvedRevision", (str,), {"resolved": "first"})("new rope")
        self.assertEqual(settings(revision=branch), settings())

    def test_files_that_change_during_the_start_are_shared_with_nobody(self) -> None:
        def start(name: str, contents: str) -> tuple[str, str]:
            with tempfile.TemporaryDirectory() as directory:
                Path(directory, "config.json").write_text("{}")
                model = SimpleNamespace(model=directory, hf_config_path=None, trust_remote_code=False)
                _settings.read_config(lambda _: None, model)
                Path(directory, name).write_text(contents)
                return settings(**vars(model))

        self.assertEqual(start("config.json", "{}"), start("README.md", "new"))
        for name in "config.json", "preprocessor_config.json":
            with self.assertLogs("kvctrl_lmcache", "WARNING"):
                self.assertNotEqual(start(name, "[]"), start(name, "[]"))

    def test_different_settings(self) -> None:
        digests = [
            settings(),
            settings(revision="new rope"),
            settings(hf_config_path="org/config"),
            settings(cache_dtype="fp8"),
            settings(quantization="fp8"),
            settings(hf_overrides={"rope_theta": 1}),
            settings(switch="use_long_rope"),
            settings(quantization="fp8", quantization_config=SimpleNamespace(ignore=["attn"])),
            media(video_pruning_rate=0.5),
            media(mm_processor_kwargs={"max_pixels": 1}),
            media(media_io_kwargs={"video": {"num_frames": 1}}),
            settings(model="org/mistral"),
            settings(model="org/mistral", revision="new rope"),
        ]
        self.assertEqual(len(set(digests)), len(digests))

    def test_further_settings_leave_the_own_keys_as_they_are(self) -> None:
        engines = [settings(), settings(switch="attn_temperature_tuning"), media("fewer pixels"), settings(disable_sliding_window=True),
                   settings(cache={"mamba_ssm_cache_dtype": "float32"}), settings(cache={"kv_cache_dtype_skip_layers": ["0"]})]
        basic, further = zip(*engines)
        self.assertEqual(set(basic), {"aa1ec96302d3bab5"}, "the previous release's plugin computes this digest")
        self.assertEqual(len({Identity(further_settings=digest).shared for digest in further}), len(engines))

    def test_further_settings_cover_custom_code_from_the_hub(self) -> None:
        def further(*classes: object, **changes: Any) -> str:
            config = SimpleNamespace(auto_map=dict(enumerate(classes)))
            return settings(trust_remote_code=True, hf_config=config, **changes)[1]

        self.assertEqual(further(["tokenization.Tokenizer", None], revision="new readme"), settings()[1])
        own = [further("modeling.Model", **changes) for changes in ({}, {"revision": "second"}, {"code_revision": "third"})]
        self.assertEqual(len(set(own)), len(own))
        self.assertEqual(further("modeling.Model", revision="new readme"), own[0])

        def borrowed() -> set[str]:
            multimodal = SimpleNamespace(**DEFAULT_MULTIMODAL_CONFIG)
            return {further("org/code--modeling.Model"), further(revision="custom processor", multimodal_config=multimodal)}

        before = borrowed()
        with mock.patch.dict(HEADS, {"org/code": "second"}):
            self.assertEqual(before & borrowed(), set())

    def test_move_compares_further_settings(self) -> None:
        weights = _weights.Weights()
        weights.identity = Identity("s", "checksum", further_settings="own")
        weights.check(Identity("s", "checksum", further_settings="own"))
        self.assertRaisesRegex(RuntimeError, "other settings", weights.check, Identity("s", "checksum", further_settings="other"))

    def test_layers_tell_the_kinds_of_parallelism_apart(self) -> None:
        both = ["layer 0", "layer 1"]
        digests = [layers(both, both), layers(both[:1], both[1:]), layers(both, both, num_kv_heads=1), layers(both, both, block_size=32),
                   layers(both, both, layout="LBHNC")]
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

    def test_slow_store_delays_a_reset_but_not_the_event_loop(self) -> None:
        old, new = Identity("s", "old"), Identity("s", "new")
        weights = _weights.Weights()
        weights.identity = old

        def lend() -> None:
            with weights.accepting(old):
                pass

        def reset() -> None:
            with weights.changing_to(new):
                pass

        loop, scheduler = (threading.Thread(target=work, daemon=True) for work in (lend, reset))
        with weights.accepting(old):
            loop.start()
            loop.join(30)
            self.assertFalse(loop.is_alive())
            scheduler.start()
            scheduler.join(0.1)
            self.assertEqual(weights.identity, old)
        scheduler.join(30)
        self.assertEqual(weights.identity, new)


if __name__ == "__main__":
    unittest.main()
