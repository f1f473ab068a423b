"""Tests which requests with images may be cached, in both modes."""

import hashlib
import unittest
from types import SimpleNamespace
from typing import Any

from kvctrl_lmcache._sharing import _rules

DIGEST = hashlib.sha256(b"image").hexdigest()


class Connector:
    def __init__(self, has_prefix_cache: bool, processor_cache_gb: float) -> None:
        model = SimpleNamespace(multimodal_config=SimpleNamespace(mm_processor_cache_gb=processor_cache_gb))
        self._vllm_config = SimpleNamespace(model_config=model, cache_config=SimpleNamespace(enable_prefix_caching=has_prefix_cache))


def is_cacheable(*identifiers: str, has_prefix_cache: bool = True, processor_cache_gb: float = 4) -> bool:
    connector: Any = Connector(has_prefix_cache, processor_cache_gb)
    request: Any = SimpleNamespace(prompt_embeds=None, lora_request=None, mm_features=[SimpleNamespace(identifier=name) for name in identifiers])
    _rules._model_can_resume[connector] = True
    return _rules.is_cacheable(connector, request)


class MediaTest(unittest.TestCase):
    def test_digests_are_cached(self) -> None:
        self.assertTrue(is_cacheable(DIGEST, f"adapter:{DIGEST}", hashlib.sha512(b"image").hexdigest()))

    def test_uuids_are_trusted_as_in_vllm(self) -> None:
        for name in "page-1", "0f8fad5b-d9cb-469f-a165-70867728950e":
            self.assertTrue(is_cacheable(DIGEST, name), name)

    def test_either_of_vllms_caches_makes_it_hash_contents(self) -> None:
        self.assertTrue(is_cacheable(DIGEST, has_prefix_cache=False))
        self.assertTrue(is_cacheable(DIGEST, processor_cache_gb=0))

    def test_without_both_only_text_is_cached(self) -> None:
        self.assertTrue(is_cacheable(has_prefix_cache=False, processor_cache_gb=0))
        self.assertFalse(is_cacheable(DIGEST, has_prefix_cache=False, processor_cache_gb=0))


if __name__ == "__main__":
    unittest.main()
