"""Tests which caches an engine refuses to start with."""

import unittest
from types import SimpleNamespace
from typing import Any, cast

from kvctrl_lmcache._gpu import _layers

TOKEN_BYTES, BLOCK = 2 * 8 * 128 * 2, 16


def attention(token_bytes: int = TOKEN_BYTES, head_slots: int | None = None) -> SimpleNamespace:
    return SimpleNamespace(num_kv_heads=8, num_head_slots=head_slots, block_size=BLOCK, page_size_bytes=BLOCK * token_bytes)


def refusal(specs: list[SimpleNamespace], shared: int = 0, stages: int = 1, context_ranks: int = 1, packed: bool = True,
            mla: bool = False, **settings: bool) -> str:
    """Starts an engine for which LMCache expects four layers. The last few may share the first one's cache."""
    layers = {f"layer-{i}": spec for i, spec in enumerate(specs)}
    outer = (100, 1, 1) if packed else (100, 2, 1, 1)
    caches = {name: SimpleNamespace(shape=(*outer, spec.page_size_bytes)) for name, spec in layers.items()}
    caches |= {f"shared-{i}": caches["layer-0"] for i in range(shared)}
    config = SimpleNamespace(**{"use_layerwise": False, "use_gpu_connector_v3": False, "save_only_first_rank": False} | settings)
    metadata = SimpleNamespace(kv_shape=(4, 2, 256, 8, 128), kv_dtype=SimpleNamespace(itemsize=2), use_mla=mla)
    engine = SimpleNamespace(config=config, metadata=metadata, **vars(config))
    groups = [SimpleNamespace(layer_names=[name], kv_cache_spec=spec) for name, spec in layers.items()]
    parallel = SimpleNamespace(pipeline_parallel_size=stages, decode_context_parallel_size=context_ranks)
    connector = SimpleNamespace(_vllm_config=SimpleNamespace(parallel_config=parallel),
                                _parent=SimpleNamespace(_kv_cache_config=SimpleNamespace(kv_cache_groups=groups)))
    try:
        _layers.check(cast(Any, connector), cast(Any, engine), cast(Any, caches))
    except ValueError as error:
        return str(error)
    return ""


class CheckTest(unittest.TestCase):
    def test_accepts_what_lmcache_can_copy(self) -> None:
        unequal = [attention()] * 4 + [attention(132)]
        for result in (refusal([attention()] * 4), refusal([attention()] * 2, shared=2), refusal([attention()] * 4, stages=2),
                       refusal([attention()] * 4, save_only_first_rank=True), refusal([attention()] * 4, mla=True, use_gpu_connector_v3=True),
                       refusal(unequal, packed=False, use_gpu_connector_v3=True), refusal(unequal, packed=False, use_layerwise=True)):
            self.assertEqual(result, "")

    def test_names_the_reason_and_the_alternative(self) -> None:
        mamba = SimpleNamespace(block_size=BLOCK, page_size_bytes=BLOCK * TOKEN_BYTES)
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            for result, want in (
                (refusal([attention()] * 6), "expects 4 layers, but vLLM has caches for 6.*MP mode"),
                (refusal([attention()] * 3 + [attention(2 * TOKEN_BYTES)]), r"4096 bytes per token.*\[4096, 8192\].*MP mode"),
                (refusal([attention(656)] * 4), r"4096 bytes per token.*\[656\]"),
                (refusal([mamba] * 4, packed=False, use_gpu_connector_v3=True), "layer-0 keeps a state.*MP mode"),
                (refusal([attention()] * 4, use_layerwise=True), "Remove use_layerwise"),
                (refusal([attention()] * 4, mla=True, use_layerwise=True), "Remove use_layerwise"),
                (refusal([attention()] * 4, use_gpu_connector_v3=True), "Remove use_gpu_connector_v3"),
                (refusal([attention()] * 4 + [attention(132)], mla=True, use_gpu_connector_v3=True), "expects 4 layers"),
                (refusal([attention(head_slots=2)] * 4), "attention backend.*--attention-backend"),
                (refusal([attention()] * 4, stages=2, save_only_first_rank=True), "first pipeline stage.*save_only_first_rank: false"),
                (refusal([attention()] * 4, context_ranks=2), "context parallelism"),
            ):
                self.assertRegex(result, want)


if __name__ == "__main__":
    unittest.main()
