"""Checks that a request is cached only if vLLM identifies its images by their contents or their uuid."""

from __future__ import annotations

import json
from pathlib import Path

from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import HIT, PROMPT_CHUNKS, TOLERANCE, CheckFailed, Engine, Output, OutputChecker, difference, eventually, expect
from real_vllm.variants import ModelLink, copy_model, image, tenant

NO_CACHES = "--no-enable-prefix-caching", "--mm-processor-cache-gb", "0"  # vLLM then names images by a counter.


class MediaTest:
    def __init__(self, launcher: Launcher, fixture: InProcessFixture, outputs: OutputChecker) -> None:
        self._fixture = fixture
        self._outputs = outputs
        self._link = ModelLink(str(Path(launcher.run_dir, "vision-model")), launcher.installation.vision_model)
        self._store = Path(launcher.run_dir, "image-store")
        self._store.mkdir()
        self._cold: dict[str, Output] = {}  # by color

    def run(self) -> None:
        for scenario in self.ordinary_images, self.counted_images, self.edited_processor:
            print(f"  {scenario.__name__}", flush=True)
            scenario()

    def ordinary_images(self) -> None:
        """With the guide's settings, an image hits, also if the client has named it."""
        engine = self._add_engine("vllm-images")
        for color in "red", "blue":
            self._cold[color] = image(color).send(engine, [], store=False)[1]
        expect("whether the image changes the output", difference(self._cold["red"], self._cold["blue"]) > TOLERANCE, True)
        for cached in 0, HIT:
            for color in self._cold:
                self._check(engine, color, cached)
        for cached in 0, HIT:
            for color in self._cold:
                self._check(engine, color, cached, uuid=f"{color}-page")
        self._fixture.stop_engine(engine)

    def counted_images(self) -> None:
        """Two engines share a store, and each gives its next image the same name. They still share text."""
        first, second = engines = [self._add_engine(name, *NO_CACHES) for name in ("vllm-ocr-1", "vllm-ocr-2")]

        def two_images() -> None:
            before = self._stored_chunks()
            self._check(first, "red", 0)
            text = self._outputs.store(first, "text")
            eventually("whether the store has grown", lambda: self._stored_chunks() >= before + PROMPT_CHUNKS, True)
            self._check(second, "blue", 0)
            self._outputs.check(second, text)

        two_images()
        self._fixture.must_fail_without("identifies_media", engines, two_images, "wrong output")
        for engine in engines:
            self._fixture.stop_engine(engine)

    def edited_processor(self) -> None:
        """The store has the red image from the first scenario. Its ID stays the same, although its pixels are now normalized differently."""
        config = json.loads(Path(self._link.original, "processor_config.json").read_text())
        config["image_processor"]["image_mean"] = [1, 0, 0]
        self._link.point_at(copy_model(self._link.original, self._store.with_name("edited"), {"processor_config.json": json.dumps(config).encode()}))
        engine = self._add_engine("vllm-edited")
        old, self._cold["red"] = self._cold["red"], tenant("cold", image("red")).send(engine, [], store=False)[1]
        expect("whether the processor changes the output", difference(old, self._cold["red"]) > TOLERANCE, True)
        self._check(engine, "red", 0)
        self._fixture.stop_engine(engine)

    def _add_engine(self, name: str, *flags: str) -> Engine:
        return self._fixture.add_engine(name, "--served-model-name", SERVED_MODEL, *flags, model=Model(self._link.path),
                                        yaml=f"remote_url: fs://localhost:0{self._store}\nremote_serde: naive\n")

    def _check(self, engine: Engine, color: str, want_cached: int, uuid: str | None = None) -> None:
        cached, output = image(color, uuid).send(engine, [])
        if difference(output, self._cold[color]) > TOLERANCE:
            raise CheckFailed(f"wrong output for the {color} image on {engine.name}, with {cached} cached tokens")
        expect(f"cached tokens of the {color} image on {engine.name}", cached, want_cached)

    def _stored_chunks(self) -> int:
        return len(list(self._store.glob("*.data")))
