"""Checks that a remote store serves an engine exactly the chunks that it would compute itself, whatever has run before it."""

from __future__ import annotations

import json
from pathlib import Path

from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import BLOCK_TOKENS, Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import HIT, PROMPT_CHUNKS, TOLERANCE, Engine, OutputChecker, Prompt, difference, eventually, expect
from real_vllm.variants import ModelLink, Variant, Variants, copy_model

LLAMA_4_TUNES_ABOVE = 32768  # tokens of context


class StoresTest:
    def __init__(self, launcher: Launcher, fixture: InProcessFixture, outputs: OutputChecker) -> None:
        self._fixture = fixture
        self._outputs = outputs
        self._dir = Path(launcher.run_dir)
        self._files = Variants(launcher.installation.variants)
        self._model = ModelLink(str(self._dir / "restarted-model"), launcher.installation.truncated_model)
        self._adapter = ModelLink(str(self._dir / "restarted-adapter"), self._files.adapters["sql"])
        self._store = self._dir / "restart-store"
        self._store.mkdir()

    def run(self) -> None:
        for scenario in self.restarts, self.llama_4_context, self.engines_without_files:
            print(f"  {scenario.__name__}", flush=True)
            scenario()

    def restarts(self) -> None:
        """The second engine has a copy of the weights, another loader and a retrained adapter, and the third has new weights."""
        outputs = self._outputs
        adapter = self._files.adapter("sql", self._adapter.path)
        flags = "--enable-lora", "--max-lora-rank", "8", "--lora-modules", f"sql={self._adapter.path}"
        engine = self._start("vllm-first", *flags)
        base = outputs.store(engine, "base")
        _, first_output = adapter.send(engine, base.tokens)
        self._wait_stored(2)
        self._fixture.kvctrld("clear", engine.name)
        self._check_adapter(engine, adapter, Prompt("adapter", base.tokens, first_output), HIT)
        self._fixture.stop_engine(engine)

        weights = Path(self._model.original, "model.safetensors").read_bytes()
        self._model.point_at(copy_model(self._model.original, self._dir / "second-node", {"model.safetensors": weights}))
        self._adapter.point_at(self._files.adapters["chat"])
        engine = self._start("vllm-equal", *flags, "--load-format", "safetensors", "--safetensors-load-strategy", "eager")
        outputs.check(engine, base)
        _, output = Variant("cold", adapter.fields | {"cache_salt": "cold"}).send(engine, base.tokens, store=False)
        expect("whether the training changes the output", difference(output, first_output) > TOLERANCE, True)
        self._check_adapter(engine, adapter, Prompt("retrained", base.tokens, output), 0)
        self._fixture.stop_engine(engine)

        self._model.point_at(self._files.tuned_model)
        self._check_misses(self._start("vllm-tuned"), base)
        self._model.point_at(self._model.original)

    def llama_4_context(self) -> None:
        """vLLM turns on Llama 4's temperature tuning for a long context."""
        model = _as_llama_4(self._model.original, self._dir / "llama-4")
        engines = [self._start(f"vllm-context-{length}", "--max-model-len", str(length), "--num-gpu-blocks-override",
                               str(length // BLOCK_TOKENS + 2), model=model) for length in (LLAMA_4_TUNES_ABOVE, LLAMA_4_TUNES_ABOVE + 1)]
        self._check_misses(engines[1], self._store_prompt(engines[0]))
        self._fixture.stop_engine(engines[0])

    def engines_without_files(self) -> None:
        """The checksum of their weights identifies them."""
        first, second = (self._start(f"vllm-dummy-{number}", "--load-format", "dummy") for number in (1, 2))
        self._outputs.check(second, self._store_prompt(first))
        for engine in first, second:
            self._fixture.stop_engine(engine)

    def _start(self, name: str, *flags: str, model: str = "") -> Engine:
        return self._fixture.add_engine(name, "--served-model-name", SERVED_MODEL, *flags, model=Model(model or self._model.path),
                                        yaml=f"remote_url: fs://localhost:0{self._store}\nremote_serde: naive\n")

    def _store_prompt(self, engine: Engine) -> Prompt:
        for path in self._store.glob("*.data"):
            path.unlink()
        prompt = self._outputs.store(engine, "stored")
        self._wait_stored(1)
        return prompt

    def _wait_stored(self, prompts: int) -> None:
        eventually("chunks in the remote store", lambda: len(list(self._store.glob("*.data"))), prompts * PROMPT_CHUNKS)

    def _check_misses(self, engine: Engine, stored: Prompt) -> None:
        """Checks that an engine whose output differs does not load the stored prompt, and stops it."""
        own = self._outputs.cold(engine, "own", stored.tokens)
        expect(f"whether {engine.name} has another output", difference(own.cold_output, stored.cold_output) > TOLERANCE, True)
        self._outputs.check(engine, own, cached=0)
        self._fixture.stop_engine(engine)

    @staticmethod
    def _check_adapter(engine: Engine, adapter: Variant, prompt: Prompt, want_cached: int) -> None:
        cached, output = adapter.send(engine, prompt.tokens)
        expect(f"whether the output of the {prompt.name} prompt is right", difference(output, prompt.cold_output) <= TOLERANCE, True)
        expect(f"cached tokens of the {prompt.name} prompt", cached, want_cached)


def _as_llama_4(model: str, target: Path) -> str:
    """Returns a Llama 4 with a Llama's weights, and with neither RoPE nor experts. The real model's floor_scale is 8,192."""
    data = Path(model, "model.safetensors").read_bytes()
    header_end = 8 + int.from_bytes(data[:8], "little")
    header = data[8:header_end].replace(b".mlp.", b".feed_forward.")
    header += b" " * (-len(header) % 8)
    config = json.loads(Path(model, "config.json").read_text())
    config.update(architectures=["Llama4ForCausalLM"], model_type="llama4_text", head_dim=config["hidden_size"] // config["num_attention_heads"],
                  intermediate_size_mlp=config["intermediate_size"], interleave_moe_layer_step=9, moe_layers=[], no_rope_layers=[0, 0],
                  use_qk_norm=False, attention_chunk_size=None, floor_scale=128, max_position_embeddings=65536)
    return copy_model(model, target, {"model.safetensors": len(header).to_bytes(8, "little") + header + data[header_end:],
                                      "config.json": json.dumps(config).encode()})
