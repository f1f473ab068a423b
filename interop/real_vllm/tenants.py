"""Sends the chats of two tenants, with and without an adapter, through production-stack's router.

Two engines serve one model, and a third serves another in the same cluster.
"""

from __future__ import annotations

import json
import os
import random
from pathlib import Path
from typing import Any

from cluster_files import inherited_environment
from processes import Process
from real_vllm.chat import random_text
from real_vllm.client import call
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.install import Router
from real_vllm.launcher import Launcher, wait_healthy
from real_vllm.manual import ROOT
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import Engine, OutputChecker, eventually, expect, reset_prefix_cache
from real_vllm.variants import PLAIN, Variant, Variants, tenant

OTHER_MODEL = "other"


class TenantsTest:
    def __init__(self, launcher: Launcher, router: Router, seed: int) -> None:
        self._launcher, self._router, self._rng, self._outputs = launcher, router, random.Random(seed), OutputChecker(seed)
        self._files = Variants(launcher.installation.variants)
        flags = ["--served-model-name", SERVED_MODEL, *self._files.engine_flags()]
        pod_map = Path(launcher.run_dir, "map.yml")  # The engines share an IP address.
        pod_map.write_text("servers: {}\n")
        self._fixture = InProcessFixture(launcher, Model(launcher.installation.truncated_model), flags=flags, settings=[f"kv-events-map={pod_map}"])
        self._other = self._fixture.add_engine("vllm-other", "--served-model-name", OTHER_MODEL, model=Model(self._files.windowed_model))
        self._engines = [self._fixture.a, self._fixture.b, self._other]
        pod_map.write_text(json.dumps({"servers": {engine.name: {"pods": [engine.url.removeprefix("http://")]} for engine in self._engines}}))

    def run(self) -> None:
        a, b, sql = self._fixture.a, self._fixture.b, self._files.adapter("sql")
        url = self._start_router()
        # All chats have the same text, so only their scopes and models tell where they are cached.
        homes = {tenant("alice"): a, tenant("bob"): b, tenant("alice", sql): b, tenant("bob", sql): a, sql: b, PLAIN: a,
                 Variant("other model", {"model": OTHER_MODEL}): self._other}
        first = [{"role": "user", "content": random_text(self._rng, CHUNK_TOKENS)}]
        follow_up = [*first, {"role": "assistant", "content": "Noted."}, {"role": "user", "content": "Go on."}]
        tokens = "--tokens=" + ",".join(map(str, call(f"{a.url}/tokenize", {"messages": first})["tokens"][:CHUNK_TOKENS]))

        for variant, engine in homes.items():  # The first turns bypass the router, so that only kvctrl knows of them.
            expect(f"cached tokens of the first turn of {variant.name}", self._chat(engine.url, variant, first), 0)
            self._wait_indexed(engine, tokens, variant)
        for variant in homes:
            expect(f"cached tokens of the follow-up of {variant.name}", self._chat(url, variant, follow_up), CHUNK_TOKENS)
        print(f"  {len(homes)} of {len(homes)} follow-ups hit", flush=True)

        chosen = tenant("alice", sql)
        expect("lookup of a scoped prompt", self._fixture.lookup(tokens, *chosen.flags), {b.name: [CPU, CHUNK_TOKENS]})
        self._fixture.kvctrld("pin", b.name, tokens, *chosen.flags)
        self._outputs.turn_over(b, CPU_CACHE_CHUNKS)
        eventually("lookup of the unpinned scope", lambda: self._fixture.lookup(tokens, *sql.flags), {})
        self._fixture.kvctrld("move", b.name, a.name, tokens, *chosen.flags, *SLOW)
        self._wait_indexed(a, tokens, chosen)
        expect("cached tokens after the move", self._chat(a.url, chosen, follow_up), CHUNK_TOKENS)
        print("  a scoped prompt was looked up, pinned and moved", flush=True)
        self._fixture.check_cluster()

    def _chat(self, url: str, variant: Variant, messages: list[dict[str, str]]) -> Any:
        """Returns the tokens that came from LMCache."""
        for engine in self._engines:
            reset_prefix_cache(engine)
        response = call(f"{url}/v1/chat/completions", {"model": SERVED_MODEL, "messages": messages, "max_tokens": 1, **variant.fields})
        return response["usage"]["prompt_tokens_details"]["cached_tokens"]

    def _wait_indexed(self, engine: Engine, tokens: str, variant: Variant) -> None:
        eventually(f"lookup of {variant.name}", lambda: self._fixture.lookup(tokens, *variant.flags).get(engine.name), [CPU, CHUNK_TOKENS])

    def _start_router(self) -> str:
        fixture, port = self._fixture, self._fixture.ports.take()
        backends = [(engine, model) for engine in (fixture.a, fixture.b) for model in (SERVED_MODEL, "sql")] + [(self._other, OTHER_MODEL)]
        command = [os.path.join(self._router.bin_dir, "python3"), "-m", "kvctrl.production_stack", "--host", "127.0.0.1", "--port", str(port),
                   "--routing-logic", "kvaware", "--service-discovery", "static",
                   "--static-backends", ",".join(engine.url for engine, _ in backends), "--static-models", ",".join(model for _, model in backends)]
        env = inherited_environment() | {"KVCTRL_DEADLINE": "30", "PYTHONPATH": os.path.join(ROOT, "clients", "python", "src")}
        script = f'. "$0" && KVCTRL_ADDR={fixture.cluster.endpoint.url} exec "$@"'
        router = Process("router", ["bash", "-c", script, fixture.cluster.files.path("operator/env"), *command],
                         os.path.join(self._launcher.run_dir, "router.log"), env, self._launcher.run_dir)
        wait_healthy(router, f"http://127.0.0.1:{port}/health")
        return f"http://127.0.0.1:{port}"
