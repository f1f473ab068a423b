"""Runs kvctrld verify on healthy engines, on damaged ones, and after the mistakes that users make."""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from processes import Ports
from real_vllm import model
from real_vllm.client import call, metric_sum
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, VOCABULARY, Model
from real_vllm.mp_fixture import ROUND_ROBIN, MPFixture, router_url
from real_vllm.mp_recipe import NODES
from real_vllm.outputs import HIT, SUFFIX, CheckFailed, eventually, expect
from real_vllm.variants import Variants
from real_vllm.verify_fixture import CPU_CACHE_CHUNKS, Server, VerifyFixture, blocked

# The expected results of one engine, as Verification.expect takes them.
HITS = "hit passed, partial passed, whole passed"
PASSED = f"index passed, {HITS}"  # a healthy engine that is verified alone
MOVED = f"index passed, {HITS}, move passed"  # one of a healthy pair
READ = f"{MOVED}, peer passed"  # one of a healthy pair that reads from peers
WRONG_HIT = "index passed, hit failed"
WRONG_PART = "index passed, hit passed, partial failed, whole passed"
NO_CHECK = "server inconclusive"

BOTH_PARTS = "on a prompt's beginning and on its rest"  # in the detail of the partial check
API_KEY = "key-of-vllm-b"
PROMPTS = 8  # in one round of a check
BUSY_RUNS = 20
PARALLEL_RUNS = 4
COPY_SECONDS = 150  # how long the CLI waits for a command


class VerifyTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._rng = random.Random(seed)
        self._model = Model(launcher.installation.truncated_model)
        self._fixture = VerifyFixture(launcher)

    def run(self) -> None:
        for scenario in (self.pair, self.peers, self.unmodified, self.not_indexed, self.two_ranks, self.data_parallel,
                         self.full_model, self.mp_servers):
            print(f"  {scenario.__name__}", flush=True)
            scenario()

    def pair(self) -> None:
        """The second engine has an API key, and lacks vLLM's prefix cache."""
        with self._fixture.running("vllm-a", self._model) as a, \
                self._fixture.running("vllm-b", self._model, "--no-enable-prefix-caching", "--api-key", API_KEY) as b:
            result = self._fixture.verify(a.url, b.url, api_key=API_KEY)
            result.expect(MOVED, MOVED, details=(BOTH_PARTS, "which may be off"))
            self._check_isolation(a.url, self._fixture.is_indexed)
            self._beside_traffic(a.url)
            self._damage(a, b)
            self._mistakes(a, b)

    def peers(self) -> None:
        """Both engines can read from their peers. Of the checks of kvctrld verify, only "peer" may cause a read."""
        fixture = self._fixture
        with fixture.running("vllm-reader-a", self._model, reads_peers=True) as a, \
                fixture.running("vllm-reader-b", self._model, reads_peers=True) as b:
            fixture.verify(a.url, b.url).expect(READ, READ, details=(BOTH_PARTS, "after a read from vllm-reader-a"))
            for server in a, b:
                expect("reads from peers", metric_sum(server.url, "vllm:kvctrl_peer_read_seconds_count"), PROMPTS)
            with b.damage.enabled("damage-transfers"):
                result = fixture.verify(a.url, b.url)
                result.expect(READ, f"{PASSED}, move failed, peer failed", advice="Remove enable_async_loading")
            with blocked(a.p2p_ports):  # The role "read" may not move prompts, so no move waits for its timeout.
                result = fixture.verify(a.url, b.url, role="read")
            result.expect(f"{PASSED}, move inconclusive, peer passed", f"{PASSED}, move inconclusive, peer inconclusive",
                          advice="why it does not read from vllm-reader-a")

    def unmodified(self) -> None:
        """An engine without the plugin fails the hit check, and the advice names LMCache's issue 4463."""
        for name, flag in (("vllm-unmodified", "--enable-prefix-caching"),
                           ("vllm-unmodified-uncached", "--no-enable-prefix-caching")):
            with self._fixture.running(name, self._model, flag, has_plugin=False) as server:
                self._fixture.verify(server.url).expect(WRONG_HIT, advice="4463")

    def not_indexed(self) -> None:
        """The hit check still works if the index check fails."""
        with self._fixture.running("vllm-other-seed", self._model, seed="4711") as server:
            self._fixture.verify(server.url).expect(f"index failed, {HITS}", advice="PYTHONHASHSEED")
        with self._fixture.running("vllm-unregistered", self._model, is_registered=False) as server:
            self._fixture.verify(server.url).expect(f"index failed, {HITS}", advice="enable_controller")

    def two_ranks(self) -> None:
        with self._fixture.running("vllm-ranks", Model(self._launcher.installation.two_rank_model, ranks=2)) as server:
            self._fixture.verify(server.url).expect(PASSED)
            with server.damage.enabled("damage-rank-1"):
                self._fixture.verify(server.url).expect(WRONG_HIT)

    def data_parallel(self) -> None:
        """Each rank is checked, and copies to the other. Their model has a sliding window."""
        windowed = Model(Variants(self._launcher.installation.variants).windowed_model, replicas=2)
        with self._fixture.running("vllm-dp", windowed) as server:
            self._fixture.verify(server.url).expect(MOVED, MOVED)

    def full_model(self) -> None:
        with self._fixture.running("vllm-full", Model(self._launcher.installation.full_model, model.LAYERS)) as server:
            self._fixture.verify(server.url).expect(PASSED)

    def mp_servers(self) -> None:
        fixture = MPFixture(self._launcher, self._model)
        urls = [node.engine_url for node in NODES]
        fixture.start(CPU_CACHE_CHUNKS)
        replicas = ",".join(replica.url for replica in fixture.cluster.replicas)

        def is_indexed(tokens: list[int], tenant: str) -> bool:
            tokens_flag = "--tokens=" + ",".join(map(str, tokens))
            result = fixture.kvctrld("lookup", tokens_flag, f"--salt={tenant}")
            return NODES[0].server_id in result.stdout

        self._fixture.verify(*urls, replicas=replicas).expect(PASSED, PASSED, details=(BOTH_PARTS,))
        self._check_isolation(urls[0], is_indexed)
        fixture.restart_routers(ROUND_ROBIN)
        result = self._fixture.verify(router_url(ROUND_ROBIN), replicas=replicas)
        result.expect(NO_CHECK, advice="not that of a router")

    def _damage(self, a: Server, b: Server) -> None:
        with a.damage.enabled("damage-chunk-0"), b.damage.enabled(f"damage-chunk-{CHUNK_TOKENS}"):
            result = self._fixture.verify(a.url, b.url, api_key=API_KEY)
            result.expect(WRONG_HIT, WRONG_HIT, advice="out of service")
        with a.damage.enabled("damage-continuations"):
            result = self._fixture.verify(a.url)
            result.expect(WRONG_PART, advice="out of service", details=("continues vLLM's own cache",))
        with b.damage.enabled("damage-transfers"):
            result = self._fixture.verify(a.url, b.url, api_key=API_KEY)
            result.expect(MOVED, f"{PASSED}, move failed", advice="Do not move")

    def _mistakes(self, a: Server, b: Server) -> None:
        fixture = self._fixture
        fixture.verify(b.url, api_key="wrong").expect(NO_CHECK, advice="VLLM_API_KEY")
        fixture.verify(f"http://127.0.0.1:{Ports().take()}").expect(NO_CHECK, advice="Check the URL")
        refused = fixture.verify(a.url, b.url, api_key=API_KEY, role="read")
        not_moved = f"{PASSED}, move inconclusive"
        refused.expect(not_moved, not_moved, advice="role operate")
        with blocked(b.p2p_ports):
            result = fixture.verify(a.url, b.url, api_key=API_KEY)
        result.expect(MOVED, f"{PASSED}, move failed", advice="p2p_init_ports")
        if result.seconds > 2 * refused.seconds + COPY_SECONDS:
            raise CheckFailed(f"a run with a blocked port took {result.seconds:.0f} s, and one without copies {refused.seconds:.0f} s")

    def _check_isolation(self, url: str, is_indexed: Callable[[list[int], str], bool]) -> None:
        """Checks that kvctrld verify shares no chunks with other tenants, even those with similar salts.

        All salts of the form kvctrl-verify.N belong to the tenant kvctrl-verify.
        """
        def hits(tokens: list[int], salt: str | None) -> float:
            before = metric_sum(url, "vllm:external_prefix_cache_hits_total")
            call(f"{url}/v1/completions", {"prompt": tokens, "max_tokens": 1, "cache_salt": salt})
            return metric_sum(url, "vllm:external_prefix_cache_hits_total") - before

        def store(tokens: list[int], salt: str | None, tenant: str) -> None:
            expect(f"tokens that a first request with the salt {salt} loads", hits(tokens, salt), 0)
            eventually(f"whether the prompt is indexed for the tenant {tenant!r}", lambda: is_indexed(tokens, tenant), True)

        ours = self._random_prompt()
        theirs = self._random_prompt()
        store(ours, "kvctrl-verify.1", "kvctrl-verify")
        for salt in None, "alice", "kvctrl-verify-1", "kvctrl-verifyx.1":
            expect(f"tokens of verify that the salt {salt} loads", hits(ours, salt), 0)
            store(theirs, salt, salt or "")
        expect("tokens of other tenants that verify loads", hits(theirs, "kvctrl-verify.2"), 0)
        expect("tokens of its own that verify loads", hits(ours, "kvctrl-verify.3"), HIT)

    def _beside_traffic(self, url: str) -> None:
        """Verifies an engine many times, in parallel, while another client's requests hit and miss."""
        prompts = [self._random_prompt() for _ in range(8)]
        is_done = threading.Event()

        def send() -> int:
            sent = 0
            while not is_done.is_set():
                is_new = sent % 4 == 0
                prompt = self._random_prompt() if is_new else self._rng.choice(prompts)
                call(f"{url}/v1/completions", {"prompt": prompt, "max_tokens": 4})
                sent += 1
            return sent

        with ThreadPoolExecutor(1 + PARALLEL_RUNS) as pool:
            traffic = pool.submit(send)
            try:
                for result in pool.map(self._fixture.verify, [url] * BUSY_RUNS):
                    result.expect(PASSED, quiet=True)
            finally:
                is_done.set()
        if traffic.result() < BUSY_RUNS:
            raise CheckFailed(f"the other client sent only {traffic.result()} requests")
        print(f"    {BUSY_RUNS} runs passed beside {traffic.result()} other requests", flush=True)

    def _random_prompt(self) -> list[int]:
        return self._rng.choices(VOCABULARY, k=HIT) + SUFFIX
