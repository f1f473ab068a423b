"""Checks the model's outputs while MP servers evict, load, share, move and drain its KV cache."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress

from processes import wait_until
from real_vllm import traffic
from real_vllm.client import ServerError, metric_sum
from real_vllm.model import ENGINE_CACHE_TOKENS
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES
from real_vllm.outputs import CONCURRENCY, SUFFIX, CheckFailed, Engine, OutputChecker, Prompt, eventually, expect, must_fail

L1_CHUNKS = 32
A, B = (Engine(node.server_id, node.engine_url) for node in NODES)  # Each engine goes by the name of its MP server.
L1 = "l1"
L2 = "l2"
CRASH = "assert req_id in self.requests"  # from vLLM's scheduler


class MPTest:
    """Each scenario returns its prompt, whose output must then survive a turnover of both L1 caches."""

    def __init__(self, fixture: MPFixture, seed: int) -> None:
        self._fixture = fixture
        self._outputs = OutputChecker(seed)
        self._seed = seed

    def run(self) -> None:
        self._fixture.start(L1_CHUNKS, p2p=True)
        self._outputs.check_sensitivity(A)
        with self._unmodified():
            self._run(self.hit, self.load_from_disk, self.p2p_read, self.move, self.delete, self.failed_load, self.drain)
        self._fixture.check_kernel(NODES[0])
        self._run(self.crowd)
        if self._fixture.is_supported_pair:
            self._run(self.abort_during_load)
            if self._fixture.lmcache_version < (0, 6):  # That release has made the repair, so the plugin leaves it out.
                self.show_that_repair_is_needed()
        else:
            print("  abort_during_load was not run: it needs the test plugins for CPUs, and a supported pair", flush=True)
        print(f"  {self._outputs.summary()}", flush=True)

    def show_that_repair_is_needed(self) -> None:
        # Unless the plugin also forgets the load, the next step would wait for it before it reused the freed blocks.
        with self._unmodified(), self._fixture.probes[NODES[0]].enabled("without-submit_retrieve_request"):
            must_fail(self.abort_during_load, "without the plugin's repair", "still has its blocks")
            with suppress(ServerError, OSError):
                self._outputs.cold(A, "unrelated", SUFFIX)  # Its steps deliver the second report.
            wait_until("the unmodified engine crashes", lambda: CRASH in self._fixture.engine_log(NODES[0]))

    def hit(self) -> Prompt:
        prompt = self._store(A, "hit")
        self._outputs.check(A, prompt)
        return prompt

    def load_from_disk(self) -> Prompt:
        prompt = self._store(A, "evicted")
        self._evict(A, prompt)
        self._wait_lookup(prompt, {A: L2})
        self._outputs.check(A, prompt)
        return prompt

    def p2p_read(self) -> Prompt:
        prompt = self._store(A, "shared")
        self._outputs.check(B, prompt)
        return prompt

    def move(self) -> Prompt:
        prompt = self._store(A, "moved")
        self._kvctrld("move", A.name, B.name, prompt.flag)
        self._wait_lookup(prompt, {A: L2, B: L1})  # Peers read only L1, so the hit must come from the moved chunks.
        self._outputs.check(B, prompt)
        self._evict(B, prompt)  # In-process engines can never evict moved chunks.
        return prompt

    def delete(self) -> Prompt:
        prompt = self._store(A, "deleted")
        self._kvctrld("delete", A.name, prompt.flag)
        self._wait_lookup(prompt, {})
        self._outputs.check(A, prompt, cached=0)
        return prompt

    def failed_load(self) -> Prompt:
        """Deletes prompts by force while the engine uses them, until a delete falls between a lookup and its load."""
        prompts = [self._store(A, "contested") for _ in range(CONCURRENCY)]

        def delete_all() -> bool:
            for prompt in prompts:
                self._kvctrld("delete", A.name, "--force", "--tier", L1, prompt.flag)
            return "KV load failure" in self._fixture.engine_log(NODES[0])

        with ThreadPoolExecutor(1) as pool:
            deletes = pool.submit(wait_until, "a forced delete makes a load fail", delete_all, 300)
            while not deletes.done():
                self._outputs.check(A, *prompts, cached=None)
            deletes.result()
        return prompts[0]

    def drain(self) -> Prompt:
        # The destination needs room for everything that the drain copies.
        self._fixture.wait_index_current()
        self._kvctrld("purge", "--tenant", "_default", "--yes", "--require-verified=false")  # The recipe has no agents.
        prompts = [self._store(A, "drained") for _ in range(4)]
        self._kvctrld("delete", A.name, "--tier", L1, prompts[0].flag)
        self._wait_lookup(prompts[0], {A: L2})
        self._kvctrld("drain", A.name, "--min-saved", "1")
        for prompt in prompts:
            self._kvctrld("delete", A.name, prompt.flag)
            self._wait_lookup(prompt, {B: L1})
        self._outputs.check(B, *prompts)
        self._kvctrld("undrain", A.name)
        return prompts[0]

    def abort_during_load(self) -> Prompt:
        """A client gives up while its prompt is being loaded. The MP server can write to its blocks until that load ends."""
        prompt = self._store(A, "abandoned")
        probes = self._fixture.probes[NODES[0]]
        self._outputs.overwrite_blocks(A)
        before = probes.held_loads()
        with probes.enabled("hold"):
            with traffic.open_request(A, prompt.tokens):
                wait_until("the load begins", lambda: probes.held_loads() > before)
            traffic.wait_waiting(A, 0)
            self._outputs.cold(A, "unrelated", SUFFIX)  # Its steps tell the connector of the abort.
            expect("whether the request still has its blocks", _tokens_in_use(A) > prompt.hit / 2, True)
        self._outputs.check(A, prompt)
        eventually("tokens in vLLM's blocks", lambda: _tokens_in_use(A), 0)
        return prompt

    def crowd(self) -> Prompt:
        """Makes loads fail among requests that share prefixes, are aborted and are preempted. None of them may fail."""
        prompts = self._outputs.with_shared_prefix(A, 6, 4, traffic.CROWD_SUFFIX)
        crowd = traffic.Crowd(self._outputs, [A], prompts, self._seed)

        def failures() -> int:
            return self._fixture.engine_log(NODES[0]).count("KV load failure")

        def delete_all() -> bool:
            for prompt in prompts:
                self._kvctrld("delete", A.name, "--force", "--tier", L1, "--tenant", "_default", prompt.flag)  # Cold runs have others.
            return failures() >= want

        want = failures() + 3
        with crowd.running():
            wait_until("forced deletes make three loads fail", delete_all, 600)
            crowd.wait("aborted")
            crowd.wait("answered", 2 * len(prompts))
        self._outputs.check(A, *prompts, cached=None)
        return prompts[0]

    def _run(self, *scenarios: Callable[[], Prompt]) -> None:
        for scenario in scenarios:
            print(f"  {scenario.__name__}", flush=True)
            prompt = scenario()
            for engine in A, B:
                self._outputs.turn_over(engine, L1_CHUNKS, [prompt])
                new = self._store(engine, "new")
                self._outputs.check(engine, prompt, cached=prompt.hit)
                self._outputs.check(engine, new)

    def _unmodified(self) -> AbstractContextManager[None]:
        """Turns off the plugin's repair on the engine whose loads fail or are aborted."""
        return self._fixture.probes[NODES[0]].enabled("without-update_from_kv_xfer_finished")

    def _store(self, engine: Engine, name: str) -> Prompt:
        self._fixture.wait_index_current()  # A full server stores nothing until its next eviction.
        prompt = self._outputs.store(engine, name)
        self._wait_lookup(prompt, {engine: L1})
        self._fixture.wait_index_current()
        return prompt

    def _evict(self, engine: Engine, prompt: Prompt) -> None:
        def evicted() -> bool:
            self._outputs.turn_over(engine, L1_CHUNKS)
            self._fixture.wait_index_current()
            return self._lookup(prompt).get(engine) != L1

        wait_until(f"{engine.name} evicts the {prompt.name} prompt", evicted, 120)

    def _wait_lookup(self, prompt: Prompt, want: dict[Engine, str]) -> None:
        eventually(f"tiers that hold the {prompt.name} prompt", lambda: self._lookup(prompt), want)

    def _lookup(self, prompt: Prompt) -> dict[Engine, str]:
        """Returns the fastest tier of each MP server that holds the whole prompt."""
        chunks = self._fixture.look_up_chunks(self._fixture.model.path, prompt.tokens)
        holders = set.intersection(*({(place["instance_id"], place["tier"]) for place in chunk["placements"]} for chunk in chunks))
        return {engine: tier for tier in (L2, L1) for engine in (A, B) if (engine.name, tier) in holders}

    def _kvctrld(self, *arguments: str) -> None:
        result = self._fixture.kvctrld(*arguments)
        if result.returncode:
            raise CheckFailed(f"kvctrld {arguments[0]} exited with {result.returncode}: {result.stdout}{result.stderr}")


def _tokens_in_use(engine: Engine) -> float:
    return metric_sum(engine.url, "vllm:kv_cache_usage_perc") * ENGINE_CACHE_TOKENS
