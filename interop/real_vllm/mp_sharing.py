"""Checks that engines with MP servers share chunks only as vLLM would share blocks. Their model has a sliding window."""

import release
from processes import wait_until
from real_vllm import odd_requests
from real_vllm.launcher import Launcher
from real_vllm.model import Model
from real_vllm.mp import A
from real_vllm.mp_fixture import MPFixture
from real_vllm.mp_recipe import NODES
from real_vllm.outputs import HIT, SUFFIX, TOLERANCE, CheckFailed, OutputChecker, difference, expect, must_fail
from real_vllm.variants import PLAIN, Variants, tenant

L1_CHUNKS = 128  # so that nothing is evicted


class MPSharingTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._files, self._outputs = Variants(launcher.installation.variants), OutputChecker(seed)
        self._fixture = MPFixture(launcher, Model(self._files.windowed_model), self._files.engine_flags())
        self._lmcache_version = release.numbers(launcher.installation.versions["lmcache"])

    def run(self) -> None:
        self._fixture.start(L1_CHUNKS)
        for scenario in self.variants, self.sliding_window, self.odd_fields:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
        repairs = {"adapter_tags": self.variants, "is_cacheable": self.variants}
        if self._lmcache_version < (0, 5, 7):  # Later releases store a prefix that vLLM has cached only with eager_prefetch.
            repairs["get_store_metadata"] = self.sliding_window
        for repair, scenario in repairs.items():
            with self._fixture.probes[NODES[0]].enabled(f"without-{repair}"):
                must_fail(scenario, f"without the repair {repair}", "wrong output")

    def variants(self) -> None:
        files, tokens = self._files, self._outputs.random_tokens(HIT) + SUFFIX
        sql = files.adapter("sql")
        variants = [PLAIN, sql, files.adapter("chat"), tenant("alice"), tenant("alice", sql), files.chat(1), files.chat(2), files.embedded(1)]
        cold = {variant: tenant(f"cold-{tokens[0]}-{i}", variant).send(A, tokens)[1] for i, variant in enumerate(variants)}
        results = []
        for is_repeated in False, True:
            for variant in variants:
                cached, output = variant.send(A, tokens)
                if difference(output, cold[variant]) > TOLERANCE:
                    raise CheckFailed(f"wrong output for {variant.name}, with {cached} cached tokens")
                results.append((variant.name, cached, HIT if is_repeated and variant.is_cached else 0))
                self._fixture.wait_index_current()
        for name, cached, want in results:
            expect(f"cached tokens of {name}", cached, want)

    def sliding_window(self) -> None:
        """The server loses a prompt, while vLLM still has its end. Another prompt then restores its beginning."""
        prompt = self._outputs.store(A, "windowed", chunks=4)
        self._fixture.wait_index_current()
        wait_until("the prompt is deleted", lambda: self._fixture.kvctrld("delete", A.name, "--tenant", "_default", prompt.flag).returncode == 0)
        self._outputs.check_while_busy(A, prompt, shares_blocks=True)
        shorter = self._outputs.cold(A, "shorter", prompt.tokens[:HIT + HIT // 2] + SUFFIX)
        for _ in range(2):
            self._fixture.wait_index_current()
            self._outputs.check(A, shorter, cached=None)
        self._outputs.check(A, shorter, cached=shorter.hit)

    def odd_fields(self) -> None:
        odd_requests.send_all(self._outputs, A)
