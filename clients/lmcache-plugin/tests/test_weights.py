"""Tests which weights a destination takes for its own."""

import json
import random
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from typing import cast

from kvctrl_lmcache import _weights
from kvctrl_lmcache._lmcache import VllmConfig
from kvctrl_lmcache._weights import Identity


def identify(changed_tensor: int | None = None, config_json: str = "{}", cache_dtype: str = "auto", **settings: object) -> Identity:
    """Identifies a checkpoint with one large tensor and many small ones."""
    tensors = [random.Random(i + 1000 * (i == changed_tensor)).randbytes(64 if i else 1 << 20) for i in range(200)]
    header, offset = {}, 0
    for i, data in enumerate(tensors):
        header[f"tensor-{i}"] = {"data_offsets": [offset, offset + len(data)]}
        offset += len(data)
    encoded = json.dumps({"__metadata__": {"format": "pt"}, **header}).encode()
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "config.json").write_text(config_json)
        Path(directory, "model.safetensors").write_bytes(len(encoded).to_bytes(8, "little") + encoded + b"".join(tensors))
        model = {"model": directory, "dtype": "torch.bfloat16", "quantization": None, "hf_overrides": {}, "hf_config": None} | settings
        config = SimpleNamespace(model_config=SimpleNamespace(**model), cache_config=SimpleNamespace(cache_dtype=cache_dtype))
        return _weights.identify(cast(VllmConfig, config))


class IdentityTest(unittest.TestCase):
    def test_equal_engines(self) -> None:
        self.assertFalse(identify().differs_from(Identity.decode(identify(cache_dtype="bfloat16").encode())))

    def test_different_engines(self) -> None:
        for other in (identify(changed_tensor=77), identify(config_json='{"rope_theta": 1}'), identify(cache_dtype="fp8"),
                      identify(quantization="fp8"), identify(hf_overrides={"rope_theta": 1})):
            self.assertTrue(identify().differs_from(other), other)

    def test_model_from_the_hub(self) -> None:
        first, again, second = (identify(model="org/model", hf_config=SimpleNamespace(_commit_hash=commit)) for commit in "aab")
        self.assertEqual((first.differs_from(again), first.differs_from(second)), (False, True))

    def test_memory_decides_only_without_a_checkpoint(self) -> None:
        self.assertFalse(Identity("s", "c", "a100").differs_from(Identity("s", "c", "h100")))
        self.assertFalse(Identity("s", "c", "m").differs_from(Identity("s", "", "m")))
        self.assertTrue(Identity("s", "c", "m").differs_from(Identity("s", "", "updated")))

    def test_older_source_is_accepted(self) -> None:
        self.assertFalse(identify().differs_from(Identity.decode("")))

    def test_no_move_ends_during_a_reset(self) -> None:
        weights, old, new = _weights.Weights(), Identity("s", "", "old"), Identity("s", "", "new")
        weights.identity = old
        weights.check(old)
        with weights.changing_to(new):
            for source in old, new:
                self.assertRaisesRegex(RuntimeError, "being reset", weights.accepting(source).__enter__)
        self.assertRaisesRegex(RuntimeError, "other weights", weights.accepting(old).__enter__)
        weights.check(new)


if __name__ == "__main__":
    unittest.main()
