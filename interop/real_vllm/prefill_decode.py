"""Runs a prefiller and a decoder as docs/in-process.md describes them, with vLLM's NIXL connector beside LMCache's."""

import json

from real_vllm.client import call, metric_sum
from real_vllm.in_process_fixture import CPU, InProcessFixture
from real_vllm.in_process_recipe import Recipe
from real_vllm.outputs import HIT, PROMPT_CHUNKS, SUFFIX, Engine, OutputChecker, Prompt, eventually, expect, reset_prefix_cache


class PrefillDecodeTest:
    def __init__(self, fixture: InProcessFixture, outputs: OutputChecker) -> None:
        self._fixture = fixture
        self._outputs = outputs
        self._prefiller, self._decoder = map(self._start, ("vllm-prefiller", "vllm-decoder"))

    def run(self) -> None:
        """The references come from an ordinary engine."""
        fixture, outputs = self._fixture, self._outputs
        first = outputs.cold(fixture.b, "first turn", outputs.random_tokens(HIT) + SUFFIX)
        second = outputs.cold(fixture.b, "second turn", first.tokens + outputs.random_tokens(HIT))
        self._serve(first, cached=0)
        fixture.wait_lookup(first, {self._prefiller: CPU, self._decoder: CPU})
        self._serve(second, cached=HIT)  # The decoder finds a hit in LMCache too, but loads the prompt from the prefiller.
        for engine in self._prefiller, self._decoder:
            outputs.overwrite_blocks(engine)
            outputs.check(engine, first)
        self._check_events()
        for engine in self._prefiller, self._decoder:
            fixture.stop_engine(engine)

    def _serve(self, prompt: Prompt, cached: int) -> None:
        """Does what a proxy for prefill/decode does. The prefiller must have this many cached tokens."""
        for engine in self._prefiller, self._decoder:
            self._outputs.overwrite_blocks(engine)
            reset_prefix_cache(engine)
        prefill = call(f"{self._prefiller.url}/v1/completions",
                       {"prompt": prompt.tokens, "max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}})
        expect("cached tokens of the prefiller", prefill["usage"]["prompt_tokens_details"]["cached_tokens"], cached)
        before = self._transfers()
        self._outputs.check_with_fields(self._decoder, prompt, {"kv_transfer_params": prefill["kv_transfer_params"]})
        eventually("the decoder's transfers", self._transfers, before + 1)

    def _transfers(self) -> float:
        return metric_sum(self._decoder.url, "vllm:nixl_bytes_transferred_count")

    def _check_events(self) -> None:
        """MultiConnector does not collect the events of enable_kv_events, so LMCache would keep them all."""
        for _ in range(3):
            self._outputs.store(self._prefiller, "unpublished")
        expect("events that LMCache keeps after a store", self._fixture.probes[self._prefiller].queued_events(), PROMPT_CHUNKS)

    def _start(self, name: str) -> Engine:
        """The NIXL agent of vLLM's connector spins, which would take a whole core for each engine."""
        return self._fixture.add_engine(name, "--kv-transfer-config", json.dumps(Recipe().prefill_decode_connector()),
                                        yaml="enable_kv_events: true\n",
                                        variables={"VLLM_NIXL_SIDE_CHANNEL_PORT": str(self._fixture.ports.take()), "INTEROP_NIXL": "sleeping"})
