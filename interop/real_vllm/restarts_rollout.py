"""Measures what a rolling restart costs in cached tokens."""

from __future__ import annotations

import random

from real_vllm.client import call
from real_vllm.install import Router
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import Engine, eventually, expect, reset_prefix_cache
from real_vllm.restarts_fixture import PATIENCE_SECONDS, RestartsFixture
from real_vllm.router import start_router

DOCUMENTS = 12
DOCUMENT_CHUNKS = 3
MIN_SHARE = 0.98


class RolloutTest:
    """Two engines share a volume, and get new IDs, as the pods of a Deployment do. Without a router, each document stays on one engine."""

    def __init__(self, fixture: RestartsFixture, model: Model, router: Router | None, seed: int) -> None:
        self._fixture, self._model, self._router = fixture, model, router
        self._rng = random.Random(seed)
        self._documents = [fixture.outputs.random_tokens(DOCUMENT_CHUNKS * CHUNK_TOKENS) for _ in range(DOCUMENTS)]

    def run(self) -> None:
        fixture = self._fixture
        engines = [self._start("old", number) for number in range(2)]
        for number, document in enumerate(self._documents):
            self._ask(engines[number % 2].url, document)
        eventually("files", lambda: len(fixture.files()), DOCUMENTS * DOCUMENT_CHUNKS, PATIENCE_SECONDS)
        before = self._measure(engines)
        expect("cached tokens before the rollout", before, DOCUMENTS * DOCUMENT_CHUNKS * CHUNK_TOKENS)
        for number, old in enumerate(engines):
            fixture.terminate(old)
            engines[number] = self._start("new", number)
            fixture.wait_listed(engines[number], DOCUMENTS * DOCUMENT_CHUNKS // 2, pins=0)
        after = self._measure(engines)
        print(f"    {after} cached tokens after the rollout, and {before} before, {'with' if self._router else 'without'} the router", flush=True)
        expect(f"whether {MIN_SHARE:.0%} of them remain", after >= MIN_SHARE * before, True)
        for engine in engines:
            fixture.kill(engine)

    def _start(self, name: str, number: int) -> Engine:
        """The router tells the engines apart by their addresses."""
        host = f"127.0.0.{2 + number}"
        return self._fixture.start(f"vllm-{name}-{number}", self._model, variables={"KVCTRL_ENGINE_HOST": host}, host=host)

    def _measure(self, engines: list[Engine]) -> int:
        """Returns the cached tokens of one new question about each document."""
        for engine in engines:
            reset_prefix_cache(engine)
        if self._router is None:
            return sum(self._ask(engines[number % 2].url, document) for number, document in enumerate(self._documents))
        url, process = start_router(self._router, self._fixture, [(engine, SERVED_MODEL) for engine in engines], str(self._fixture.home))
        cached = sum(self._ask(url, document) for document in self._rng.sample(self._documents, DOCUMENTS))
        process.terminate()
        return cached

    def _ask(self, url: str, document: list[int]) -> int:
        body = {"model": SERVED_MODEL, "prompt": document + self._fixture.outputs.random_tokens(8), "max_tokens": 1}
        return int(call(f"{url}/v1/completions", body)["usage"]["prompt_tokens_details"]["cached_tokens"])
