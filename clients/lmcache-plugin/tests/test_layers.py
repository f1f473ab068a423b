"""Tests which caches an engine refuses to start with."""

import unittest
from types import SimpleNamespace
from typing import Any, cast

from kvctrl_lmcache._gpu import _layers

TOKEN_BYTES = 2 * 8 * 128 * 2  # in one layer: keys and values, 8 heads of 128 elements, 2 bytes per element
BLOCK = 16  # tokens


def attention(token_bytes: int = TOKEN_BYTES, head_slots: int | None = None) -> SimpleNamespace:
    """Returns vLLM's specification of an attention layer."""
    page_bytes = BLOCK * token_bytes
    return SimpleNamespace(num_kv_heads=8, num_head_slots=head_slots, block_size=BLOCK, page_size_bytes=page_bytes)


def lmcache_engine(mla: bool, settings: dict[str, bool]) -> SimpleNamespace:
    """Returns an LMCache engine that expects four layers of TOKEN_BYTES per token."""
    settings = {"use_layerwise": False, "use_gpu_connector_v3": False, "save_only_first_rank": False} | settings
    metadata = SimpleNamespace(kv_shape=(4, 2, 256, 8, 128), kv_dtype=SimpleNamespace(itemsize=2), use_mla=mla)
    return SimpleNamespace(config=SimpleNamespace(**settings), metadata=metadata, **settings)


def vllm_connector(layers: dict[str, SimpleNamespace], stages: int, context_ranks: int) -> SimpleNamespace:
    groups = [SimpleNamespace(layer_names=[name], kv_cache_spec=spec) for name, spec in layers.items()]
    parallel = SimpleNamespace(pipeline_parallel_size=stages, decode_context_parallel_size=context_ranks)
    return SimpleNamespace(
        _vllm_config=SimpleNamespace(parallel_config=parallel),
        _parent=SimpleNamespace(_kv_cache_config=SimpleNamespace(kv_cache_groups=groups)),
    )


def refusal(specs: list[SimpleNamespace], shared: int = 0, stages: int = 1, context_ranks: int = 1, packed: bool = True,
            mla: bool = False, **settings: bool) -> str:
    """Starts an engine with one layer for each spec, and returns why it is refused, or "" if it is accepted.

    shared is the number of additional layers that use the first layer's cache.
    A packed cache has no separate dimension for keys and values.
    """
    layers = {f"layer-{i}": spec for i, spec in enumerate(specs)}
    outer_shape = (100, 1, 1) if packed else (100, 2, 1, 1)
    caches = {name: SimpleNamespace(shape=(*outer_shape, spec.page_size_bytes)) for name, spec in layers.items()}
    caches |= {f"shared-{i}": caches["layer-0"] for i in range(shared)}
    engine = lmcache_engine(mla, settings)
    connector = vllm_connector(layers, stages, context_ranks)
    try:
        _layers.check(cast(Any, connector), cast(Any, engine), cast(Any, caches))
    except ValueError as error:
        return str(error)
    return ""


FOUR_LAYERS = [attention()] * 4
WITH_SMALL_FIFTH_LAYER = [*FOUR_LAYERS, attention(token_bytes=132)]


class CheckTest(unittest.TestCase):
    def test_accepts_what_lmcache_can_copy(self) -> None:
        self.assertEqual(refusal(FOUR_LAYERS), "")
        self.assertEqual(refusal([attention()] * 2, shared=2), "")
        self.assertEqual(refusal(FOUR_LAYERS, stages=2), "")
        self.assertEqual(refusal(FOUR_LAYERS, save_only_first_rank=True), "")
        self.assertEqual(refusal(FOUR_LAYERS, mla=True, use_gpu_connector_v3=True), "")
        self.assertEqual(refusal(WITH_SMALL_FIFTH_LAYER, packed=False, use_gpu_connector_v3=True), "")
        self.assertEqual(refusal(WITH_SMALL_FIFTH_LAYER, packed=False, use_layerwise=True), "")

    def test_names_the_reason_and_the_alternative(self) -> None:
        six_layers = [attention()] * 6
        one_large_layer = [attention()] * 3 + [attention(token_bytes=2 * TOKEN_BYTES)]
        small_layers = [attention(token_bytes=656)] * 4
        mamba_layers = [SimpleNamespace(block_size=BLOCK, page_size_bytes=BLOCK * TOKEN_BYTES)] * 4
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            for result, want in (
                (refusal(six_layers), "expects 4 layers, but vLLM has caches for 6.*MP mode"),
                (refusal(one_large_layer), r"4096 bytes per token.*\[4096, 8192\].*MP mode"),
                (refusal(small_layers), r"4096 bytes per token.*\[656\]"),
                (refusal(mamba_layers, packed=False, use_gpu_connector_v3=True), "layer-0 keeps a state.*MP mode"),
                (refusal(FOUR_LAYERS, use_layerwise=True), "Remove use_layerwise"),
                (refusal(FOUR_LAYERS, mla=True, use_layerwise=True), "Remove use_layerwise"),
                (refusal(FOUR_LAYERS, use_gpu_connector_v3=True), "Remove use_gpu_connector_v3"),
                (refusal(WITH_SMALL_FIFTH_LAYER, mla=True, use_gpu_connector_v3=True), "expects 4 layers"),
                (refusal([attention(head_slots=2)] * 4), "attention backend.*--attention-backend"),
                (refusal(FOUR_LAYERS, stages=2, save_only_first_rank=True),
                 "first pipeline stage.*Remove save_only_first_rank"),
                (refusal(FOUR_LAYERS, context_ranks=2), "context parallelism"),
            ):
                self.assertRegex(result, want)


if __name__ == "__main__":
    unittest.main()
