"""Compares the served hit rate with the sum of vLLM's cached_tokens, and the recomputed share with what the requests imply.

It also checks the reason that kvctrld status gives for a drop.
"""

import contextlib
import json
import random
import time
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from real_vllm.chat import Conversation, random_text
from real_vllm.client import call
from real_vllm.in_process_fixture import InProcessFixture
from real_vllm.install import Router
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import CheckFailed, Engine, eventually, expect, reset_prefix_cache
from real_vllm.peers_fixture import reads_yaml
from real_vllm.router import start_router

STEPS = "overfill", "new-prompts", "two-ranks", "round-robin"
TURNS = 4
WINDOW_SECONDS = 300
SAMPLE_SECONDS = 15  # the resolution of kvctrl's window
HEARTBEAT_SECONDS = 10
MAX_ERROR = 0.01
MAX_RECOMPUTED_ERROR = 0.03


@dataclass(frozen=True)
class Response:
    time: float
    prompt_tokens: int
    cached_tokens: int
    recomputed_tokens: int


def hit_rate(responses: Sequence[Response]) -> float:
    return sum(r.cached_tokens for r in responses) / sum(r.prompt_tokens for r in responses)


class Fleet:
    """A cluster with its engines, and all responses that they have given."""

    def __init__(self, launcher: Launcher, name: str, model: Model, chunks: int, yaml: str) -> None:
        self.directory = Path(launcher.run_dir, name)
        self._pod_map = Path(launcher.run_dir, f"{name}-map.yml")  # The engines share an IP address.
        self._pod_map.write_text("servers: {}\n")
        self._yaml = f"{yaml}max_local_cpu_size: {model.gib(chunks)}\n"
        self.fixture = InProcessFixture(launcher, model, settings=[f"kv-events-map={self._pod_map}"], has_engines=False, cluster_dir=name)
        self.engines: list[Engine] = []
        self.responses: list[Response] = []

    def add_engine(self, name: str, instance: str = "") -> Engine:
        yaml = f"{self._yaml}lmcache_instance_id: {instance or name}\n"
        self.engines.append(self.fixture.add_engine(name, "--served-model-name", SERVED_MODEL, yaml=yaml))
        self._pod_map.write_text(json.dumps({"servers": {e.name: {"pods": [e.url.removeprefix("http://")]} for e in self.engines}}))
        return self.engines[-1]

    def stop(self, engine: Engine) -> None:
        self.engines.remove(engine)
        self.fixture.shut_down(engine)

    def send(self, url: str, conversation: Conversation, held_elsewhere: int = 0) -> int:
        """Returns the cached tokens. held_elsewhere is the length of the longest part of the prompt that another engine has served."""
        usage = call(f"{url}/v1/chat/completions", conversation.request())["usage"]
        cached: int = (usage["prompt_tokens_details"] or {}).get("cached_tokens", 0)
        recomputed = max(held_elsewhere // CHUNK_TOKENS * CHUNK_TOKENS - cached, 0)
        self.responses.append(Response(time.monotonic(), usage["prompt_tokens"], cached, recomputed))
        return cached

    def wait_for_reports(self) -> None:
        """An engine's chunks are compared only from its first heartbeat after vLLM has started."""
        time.sleep(HEARTBEAT_SECONDS)
        eventually("engines that report", lambda: self.fixture.kvctrld("status")["engine_hit_rate"]["measured_engines"], len(self.engines))

    def check_counts(self, when: str) -> Any:
        """Every replica must have the exact totals within a minute. Returns the section of the status."""
        def totals() -> set[tuple[int, int]]:
            statuses = [replica.endpoint.request("GET", "/admin/status")[1] for replica in self.fixture.cluster.running()]
            tokens = [status.get("engine_hit_rate", {}).get("total_tokens") for status in statuses]
            return {(t["vllm"] + t["lmcache"] + t["peer"], t["computed"]) if t else (0, 0) for t in tokens}

        cached = sum(r.cached_tokens for r in self.responses)
        eventually(f"cached and computed tokens on each replica {when}", totals, {(cached, sum(r.prompt_tokens for r in self.responses) - cached)})
        report = self.fixture.kvctrld("status")["engine_hit_rate"]
        # On a slow machine, the first responses have left the window, whose beginning is known only roughly.
        start, slack = time.monotonic() - WINDOW_SECONDS, SAMPLE_SECONDS + HEARTBEAT_SECONDS
        first, last = (sum(r.time < start + offset for r in self.responses) for offset in (-slack, slack))
        rates = [hit_rate(self.responses[i:]) for i in range(first, last + 1)]
        if not min(rates) - MAX_ERROR <= report["served"] <= max(rates) + MAX_ERROR:
            raise CheckFailed(f"the served hit rate {when} is {report['served']:.1%}, want {min(rates):.1%} to {max(rates):.1%}")
        print(f"  {when}: kvctrl says {report['served']:.1%}, and vLLM's cached_tokens {min(rates):.1%} to {max(rates):.1%}", flush=True)
        return report

    def check_recomputed(self, when: str) -> None:
        """Call it after check_counts. It compares the totals, since the window of the rates begins at an uncertain time."""
        prompt = sum(r.prompt_tokens for r in self.responses)
        want = sum(r.recomputed_tokens for r in self.responses) / prompt

        def shares() -> list[float]:
            statuses = [replica.endpoint.request("GET", "/admin/status")[1] for replica in self.fixture.cluster.running()]
            return [status["engine_hit_rate"]["total_tokens"]["recomputed"] / prompt for status in statuses]

        eventually(f"whether the recomputed share {when} is {want:.1%} on each replica",
                   lambda: all(abs(share - want) <= MAX_RECOMPUTED_ERROR for share in shares()), True)
        print(f"  {when}: kvctrl says that {shares()[0]:.1%} were recomputed, and the requests {want:.1%}", flush=True)

    def check_drop(self, cause: str | None) -> None:
        lines = self.fixture.cluster.cli("status").stdout.splitlines()
        drops = [line for line in lines if "hit rate has fallen" in line]
        expect(f"causes of a drop in {lines}", [line.split("because of ")[1].split(":")[0] for line in drops], [cause] if cause else [])
        for line in lines:
            if "hit rate" in line:
                print(f"    {line}", flush=True)


class ServedTest:
    """Without a router, each conversation stays on one engine."""

    def __init__(self, launcher: Launcher, router: Router | None, seed: int) -> None:
        self._launcher = launcher
        self._router = router
        self._model = Model(launcher.installation.truncated_model)
        self._rng = random.Random(seed)
        self._system_prompt = random_text(self._rng, CHUNK_TOKENS)

    def run(self, steps: Collection[str]) -> None:
        for step in steps:
            getattr(self, step.replace("-", "_"))()

    def overfill(self) -> None:
        with self._running("overfill", self._model, chunks=32) as fleet:
            a, b = fleet.add_engine("small-a"), fleet.add_engine("small-b")
            with self._routing(fleet) as urls:
                self._chat(fleet, urls, 8)
                fleet.check_counts("with 8 chats")
                fleet.check_drop(None)
                self._pause()
                self._chat(fleet, urls, 48)
            report = fleet.check_counts("with 48 chats")
            fleet.check_drop("evictions")
            expect(f"whether {report} has an eviction age", report["eviction_age_seconds"] > 0, True)

            self._chat(fleet, [a.url, b.url], 2)
            fleet.fixture.fail_over()
            self._chat(fleet, [a.url, b.url], 2)
            fleet.check_counts("after a failover")
            fleet.fixture.cluster.start()
            self._chat(fleet, [b.url], 1)
            fleet.stop(b)  # Its deregistration must report the requests since its last heartbeat.
            eventually("registered workers", lambda: fleet.fixture.cluster.endpoint.request("GET", "/admin/status")[1].get("workers"), 1)
            self._chat(fleet, [fleet.add_engine("small-b-again", instance=b.name).url], 1)
            fleet.check_counts("after the restarts of a replica and an engine")
            fleet.fixture.check_cluster()

    def new_prompts(self) -> None:
        with self._running("new-prompts", self._model, chunks=320, yaml=reads_yaml()) as fleet:
            a, b = fleet.add_engine("large-a"), fleet.add_engine("large-b")
            first, *_ = self._chat(fleet, [a.url, b.url], 8)
            expect("tokens from peers while the chats stay", fleet.check_counts("with 8 chats")["total_tokens"]["peer"] <= CHUNK_TOKENS, True)
            self._chat(fleet, [a.url, b.url], 7, is_sticky=False)
            expect("whether peers have served round robin", fleet.check_counts("with round robin")["total_tokens"]["peer"] > 14 * CHUNK_TOKENS, True)
            fleet.check_recomputed("with reads from peers")
            fleet.check_drop(None)
            self._pause()
            for number in range(100):
                fleet.send((a, b)[number % 2].url, Conversation(user_messages=[random_text(self._rng, 5 * CHUNK_TOKENS)]))
            before = fleet.check_counts("with new prompts")
            fleet.check_drop("new prompts")
            expect("evicted tokens and the eviction age", [before["total_tokens"]["evicted"], before["eviction_age_seconds"]], [0, None])

            reset_prefix_cache(b)
            cached = fleet.send(b.url, first)
            after = fleet.check_counts("after a read from a peer")["total_tokens"]
            expect("tokens from a peer", after["peer"] - before["total_tokens"]["peer"], cached - CHUNK_TOKENS)  # b has the system prompt.
            expect("whether the peer had the chat", cached >= TURNS * CHUNK_TOKENS, True)

    def round_robin(self) -> None:
        with self._running("round-robin", self._model, chunks=512) as fleet:
            a, b = fleet.add_engine("plain-a"), fleet.add_engine("plain-b")
            fleet.wait_for_reports()
            with self._routing(fleet) as urls:
                self._chat(fleet, urls, 16)
            self._pause()
            c = fleet.add_engine("plain-c")
            fleet.wait_for_reports()
            expect("cached tokens on a new engine", fleet.send(c.url, Conversation(self._system_prompt, user_messages=["Hello."]), CHUNK_TOKENS), 0)
            self._chat(fleet, [c.url], 2)
            fleet.check_counts("with a new engine")
            fleet.check_recomputed("with a new engine")
            fleet.check_drop(None)

            self._pause()
            self._chat(fleet, [a.url, b.url, c.url], 40, is_sticky=False)
            fleet.check_counts("with round robin")
            fleet.check_recomputed("with round robin")
            fleet.check_drop("routing")

    def two_ranks(self) -> None:
        with self._running("two-ranks", Model(self._launcher.installation.two_rank_model, ranks=2), chunks=32) as fleet:
            engine = fleet.add_engine("ranks")
            first, *_ = self._chat(fleet, [engine.url], 4)
            fleet.fixture.kvctrld("clear", engine.name)
            reset_prefix_cache(engine)
            expect("cached tokens after a clear", fleet.send(engine.url, first), 0)
            tokens = fleet.check_counts("with two ranks")["total_tokens"]
            expect("cleared and evicted tokens", [tokens["cleared"], tokens["evicted"]],
                   [fleet.responses[-1].prompt_tokens // CHUNK_TOKENS * CHUNK_TOKENS, 0])
            fleet.fixture.check_cluster()

    def _chat(self, fleet: Fleet, urls: Sequence[str], count: int, is_sticky: bool = True) -> list[Conversation]:
        """Sends the first turn of each new conversation, then the second turn of each, and so on.

        Unless is_sticky is set, the URLs take turns, so their number must not divide count.
        """
        conversations = [Conversation(self._system_prompt) for _ in range(count)]
        lengths = [0] * count  # of the previous turns
        for turn in range(TURNS):
            for number, conversation in enumerate(conversations):
                conversation.user_messages.append(random_text(self._rng, CHUNK_TOKENS))
                if is_sticky:
                    fleet.send(urls[number % len(urls)], conversation)
                else:
                    fleet.send(urls[(turn * count + number) % len(urls)], conversation, held_elsewhere=lengths[number])
                lengths[number] = fleet.responses[-1].prompt_tokens
        return conversations

    @staticmethod
    def _pause() -> None:
        """Keeps the traffic before and after it in different samples."""
        time.sleep(SAMPLE_SECONDS)

    @contextlib.contextmanager
    def _running(self, name: str, model: Model, chunks: int, yaml: str = "") -> Iterator[Fleet]:
        fleet = Fleet(self._launcher, name, model, chunks, yaml)
        yield fleet
        fleet.fixture.check_logs("cannot report")
        for engine in list(fleet.engines):
            fleet.stop(engine)
        fleet.fixture.kill_replicas()

    @contextlib.contextmanager
    def _routing(self, fleet: Fleet) -> Iterator[list[str]]:
        if self._router is None:
            yield [engine.url for engine in fleet.engines]
            return
        url, process = start_router(self._router, fleet.fixture, [(engine, SERVED_MODEL) for engine in fleet.engines], str(fleet.directory))
        yield [url]
        process.terminate()
