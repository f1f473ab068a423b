"""Sends the chats of two tenants, with and without an adapter, through production-stack's router.

Two engines serve one model, and a third serves another in the same cluster.
"""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

from real_vllm.chat import random_text
from real_vllm.client import call
from real_vllm.in_process_fixture import CPU, SLOW, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.install import Router
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import Engine, OutputChecker, eventually, expect, reset_prefix_cache
from real_vllm.router import start_router
from real_vllm.variants import PLAIN, Variant, Variants, tenant

OTHER_MODEL = "other"


class TenantsTest:
    def __init__(self, launcher: Launcher, router: Router, seed: int) -> None:
        self._launcher = launcher
        self._router = router
        self._rng = random.Random(seed)
        self._outputs = OutputChecker(seed)
        self._files = Variants(launcher.installation.variants)
        flags = ["--served-model-name", SERVED_MODEL, *self._files.engine_flags()]
        pod_map = Path(launcher.run_dir, "map.yml")  # The engines share an IP address.
        pod_map.write_text("servers: {}\n")
        model = Model(launcher.installation.truncated_model)
        self._fixture = InProcessFixture(launcher, model, flags=flags, settings=[f"kv-events-map={pod_map}"])
        other_model = Model(self._files.windowed_model)
        self._other = self._fixture.add_engine("vllm-other", "--served-model-name", OTHER_MODEL, model=other_model)
        self._engines = [self._fixture.a, self._fixture.b, self._other]
        servers = {engine.name: {"pods": [engine.url.removeprefix("http://")]} for engine in self._engines}
        pod_map.write_text(json.dumps({"servers": servers}))

    def run(self) -> None:
        a = self._fixture.a
        b = self._fixture.b
        sql = self._files.adapter("sql")
        url = self._start_router()
        # All chats have the same text, so only their scopes and models tell where they are cached.
        holders = {
            tenant("alice"): a,
            tenant("bob"): b,
            tenant("alice", sql): b,
            tenant("bob", sql): a,
            sql: b,
            PLAIN: a,
            Variant("other model", {"model": OTHER_MODEL}): self._other,
        }
        first = [{"role": "user", "content": random_text(self._rng, CHUNK_TOKENS)}]
        follow_up = [*first, {"role": "assistant", "content": "Noted."}, {"role": "user", "content": "Go on."}]
        first_chunk = call(f"{a.url}/tokenize", {"messages": first})["tokens"][:CHUNK_TOKENS]
        tokens_flag = "--tokens=" + ",".join(map(str, first_chunk))

        # The first turns bypass the router, so that only kvctrl knows where they are cached.
        for variant, engine in holders.items():
            expect(f"cached tokens of the first turn of {variant.name}", self._chat(engine.url, variant, first), 0)
            self._wait_indexed(engine, tokens_flag, variant)
        for variant in holders:
            cached_tokens = self._chat(url, variant, follow_up)
            expect(f"cached tokens of the follow-up of {variant.name}", cached_tokens, CHUNK_TOKENS)
        print(f"  {len(holders)} of {len(holders)} follow-ups hit", flush=True)

        # A pin protects the prompt only in the chosen scope, and a move keeps that scope.
        chosen = tenant("alice", sql)
        found = self._fixture.lookup(tokens_flag, *chosen.flags)
        expect("lookup of a scoped prompt", found, {b.name: [CPU, CHUNK_TOKENS]})
        self._fixture.kvctrld("pin", b.name, tokens_flag, *chosen.flags)
        self._outputs.turn_over(b, CPU_CACHE_CHUNKS)
        eventually("lookup of the unpinned scope", lambda: self._fixture.lookup(tokens_flag, *sql.flags), {})
        self._fixture.kvctrld("move", b.name, a.name, tokens_flag, *chosen.flags, *SLOW)
        self._wait_indexed(a, tokens_flag, chosen)
        expect("cached tokens after the move", self._chat(a.url, chosen, follow_up), CHUNK_TOKENS)
        print("  a scoped prompt was looked up, pinned and moved", flush=True)
        self._fixture.check_cluster()

    def _chat(self, url: str, variant: Variant, messages: list[dict[str, str]]) -> Any:
        """Sends a chat, and returns the number of tokens that came from LMCache."""
        for engine in self._engines:
            reset_prefix_cache(engine)
        body = {"model": SERVED_MODEL, "messages": messages, "max_tokens": 1, **variant.fields}
        response = call(f"{url}/v1/chat/completions", body)
        return response["usage"]["prompt_tokens_details"]["cached_tokens"]

    def _wait_indexed(self, engine: Engine, tokens: str, variant: Variant) -> None:
        eventually(f"lookup of {variant.name}",
                   lambda: self._fixture.lookup(tokens, *variant.flags).get(engine.name),
                   [CPU, CHUNK_TOKENS])

    def _start_router(self) -> str:
        fixture = self._fixture
        backends = [
            (fixture.a, SERVED_MODEL), (fixture.a, "sql"),
            (fixture.b, SERVED_MODEL), (fixture.b, "sql"),
            (self._other, OTHER_MODEL),
        ]
        url, _ = start_router(self._router, fixture, backends, self._launcher.run_dir)
        return url
