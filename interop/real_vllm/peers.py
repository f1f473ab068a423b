"""Checks reads from peers: every answer equals a cold run's, and whatever cannot be read is only a miss."""

from __future__ import annotations

import functools
import os
import signal
import time
from collections.abc import Collection

from processes import wait_until
from real_vllm import install, peers_example, traffic
from real_vllm.client import call
from real_vllm.crowd import CrowdTest
from real_vllm.in_process_fixture import CPU, DISK
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.outputs import (
    DO_NOT_STORE,
    HIT,
    PROMPT_CHUNKS,
    SUFFIX,
    TOLERANCE,
    CheckFailed,
    Engine,
    OutputChecker,
    Prompt,
    difference,
    eventually,
    expect,
    request,
)
from real_vllm.peers_fixture import RECOVERY_SECONDS, TIMEOUT_SECONDS, PeersFixture, counted_reads, metric, reads_yaml
from real_vllm.sharing_moves import TEST_PLUGINS
from real_vllm.variants import PLAIN, tenant

# Each step can run alone. The last one ends the reads of engine b.
STEPS = ("example", "reads", "scopes", "aborted_read", "expired_loan", "frozen_peer", "failover", "crowd", "other_weights", "other_model",
         "unmodified_peer", "upgraded_and_killed_peer", "two_ranks", "mla", "data_parallel", "new_weights")
COMPUTE_SECONDS = 12  # what a request may take on a busy machine, apart from its wait for a read


class PeersTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._seed = seed
        self._outputs = OutputChecker(seed)
        self._log_offset = 0  # in the log of engine b, before its last aborted read

    @functools.cached_property
    def _fixture(self) -> PeersFixture:
        return PeersFixture(self._launcher, self._outputs)

    def run(self, steps: Collection[str]) -> None:
        for step in (step for step in STEPS if step in steps):
            print(f"  {step}", flush=True)
            getattr(self, step)()
            if step != "example":
                self._fixture.check_logs("degraded mode", "Double free", "a read from peers has failed", "cannot read from peers")
        if set(steps) != {"example"}:
            for engine in self._fixture.a, self._fixture.b:
                self._fixture.check_capacity(self._outputs, engine)
        print(f"  {self._outputs.summary()}", flush=True)

    def example(self) -> None:
        """Has its own engines and prompts, so that the next step gets the same prompts as when it runs alone."""
        peers_example.check(self._launcher, OutputChecker(self._seed))

    def reads(self) -> None:
        """Conversations alternate between the engines, and each turn reads only what its engine lacks."""
        fixture, outputs = self._fixture, self._outputs
        a, b = fixture.a, fixture.b
        outputs.check_sensitivity(a)
        first = fixture.held_by(a)
        before = metric(b, "read_bytes_total"), metric(b, "read_seconds_count")
        with fixture.counting(b, "hit"):
            fixture.check_read(b, first)
        expect("bytes and durations in the metrics", (metric(b, "read_bytes_total"), metric(b, "read_seconds_count")),
               (before[0] + fixture.model.gib(PROMPT_CHUNKS) * 2**30, before[1] + 1))
        fixture.wait_holders(first, a, b)

        second = self._continuation(b, first)
        outputs.check(b, second, cached=first.hit)
        fixture.wait_in_memory(b, second, second.hit)
        received = fixture.probes[a].received_chunks()
        eventually("cached tokens of the second turn on the first engine", lambda: fixture.probe(a, second), second.hit)
        expect("chunks that it has read", fixture.probes[a].received_chunks() - received, 1)

        # A cleared prompt returns from the peer, unless vLLM's own cache has it.
        fixture.kvctrld("clear", a.name)
        outputs.check_while_busy(a, second, shares_blocks=True)
        expect("chunks that it has read", fixture.probes[a].received_chunks() - received, 1)
        fixture.kvctrld("clear", a.name)
        fixture.kvctrld("clear", f"{a.name}/{DISK}")
        fixture.check_read(a, second)
        fixture.check_cluster()

    def scopes(self) -> None:
        """A tenant reads only its own chunks, and a request with an adapter reads none."""
        fixture = self._fixture
        tokens, sql = self._outputs.random_tokens(HIT) + SUFFIX, fixture.files.adapter("sql")
        cold = {}
        for variant in sql, tenant("alice"):
            _, cold[variant] = variant.send(fixture.a, tokens)
            flags = Prompt("scoped", tokens, []).flag, *variant.flags
            eventually(f"the holders for {variant.name}", functools.partial(fixture.lookup, *flags), {fixture.a.name: [CPU, HIT]})
        plain = cold[tenant("alice")]
        for variant, want in (sql, 0), (PLAIN, 0), (tenant("bob"), 0), (tenant("alice"), HIT):
            cached, output = variant.send(fixture.b, tokens, store=False)
            expect(f"cached tokens for {variant.name}", cached, want)
            expect(f"whether the output for {variant.name} is right", difference(output, cold.get(variant, plain)) <= TOLERANCE, True)

    def aborted_read(self) -> None:
        """The read ends without its request, and the lent pages survive a turnover of the holder's cache."""
        fixture = self._fixture
        prompt = fixture.held_by(fixture.a)
        with fixture.holding_transfer(fixture.b):
            self._abort_during_transfer(prompt)
            self._outputs.turn_over(fixture.a, CPU_CACHE_CHUNKS)
        self._wait_end_of_read(prompt, "its loan expired")  # On a busy machine, the turnover can outlast it.
        fixture.probe(fixture.b, prompt)
        fixture.wait_until_reads(fixture.b, fixture.a)

    def expired_loan(self) -> None:
        """The holder reuses the pages before a stalled transfer pulls them."""
        fixture = self._fixture
        a, b = fixture.a, fixture.b

        def stalled_transfer() -> None:
            prompt = fixture.held_by(a, "stalled")
            with fixture.holding_transfer(b), fixture.probes[a].enabled("short-loans"):
                self._abort_during_transfer(prompt)
                self._outputs.turn_over(a, CPU_CACHE_CHUNKS)
                fixture.wait_in_memory(a, prompt, 0)
            self._wait_end_of_read(prompt, "its loan expired")
            fixture.check_read(b, prompt, cached=0)

        stalled_transfer()
        fixture.wait_until_reads(b, a)
        fixture.must_fail_without("check_loan", [b], stalled_transfer, "wrong output")
        fixture.wait_until_reads(b, a)

    def frozen_peer(self) -> None:
        fixture = self._fixture
        a, b = fixture.a, fixture.b
        own = fixture.held_by(b, "own")
        first, second = fixture.held_by(a), fixture.held_by(a)
        start = time.monotonic()
        with fixture.counting(b, "timeout"), fixture.during_read(b, first) as waiting:
            fixture.send_signal(a, signal.SIGSTOP)
            fixture.probes[b].disable("hold")
            expect("cached tokens of another request", self._outputs.check_while_busy(b, own), own.hit)
            expect("whether it had to wait for the read", waiting.done(), False)
        expect("cached tokens of the request whose peer froze", waiting.result(), 0)
        _check_duration("the request whose peer froze", start, TIMEOUT_SECONDS + COMPUTE_SECONDS)
        start = time.monotonic()
        expect("cached tokens of the next request", fixture.probe(b, second), 0)
        _check_duration("the next request", start, COMPUTE_SECONDS)
        fixture.send_signal(a, signal.SIGCONT)
        fixture.wait_until_reads(b, a)
        fixture.probe(b, first)

    def failover(self) -> None:
        """Kills the leader, and then all replicas, while requests look for peers."""
        fixture = self._fixture
        a, b = fixture.a, fixture.b
        shared, unknown = fixture.held_by(a), self._outputs.cold(b, "unknown", self._outputs.random_tokens(HIT) + SUFFIX)
        with traffic.requests(self._outputs, [(b, shared), (b, unknown)], store=False):
            fixture.fail_over()
        fixture.wait_until_reads(b, a)

        failures = metric(b, "lookup_failures_total")
        longer = self._continuation(a, shared)
        fixture.check_read(b, shared)
        fixture.kill_replicas()
        expect("cached tokens without kvctrl", fixture.probe(b, longer), shared.hit)
        wait_until("the metrics count a failed lookup", lambda: metric(b, "lookup_failures_total") > failures, 10)
        fixture.check_cluster()
        for engine in a, b:
            fixture.wait_full_sync(engine)
        fixture.wait_until_reads(b, a)
        fixture.wait_until_reads(a, b)

    def crowd(self) -> None:
        """Evictions, aborts, preemptions, clears, moves, compression, a full sync and a failover, all among reads."""
        engines = self._fixture.a, self._fixture.b
        before = [counted_reads(engine, "hit") for engine in engines]
        CrowdTest(self._fixture, self._outputs, self._seed).everything_at_once()
        reads = [counted_reads(engine, "hit") - count for engine, count in zip(engines, before)]
        print(f"    the engines have read {reads[0]} and {reads[1]} times", flush=True)
        expect("whether both engines have read", all(reads), True)
        self._fixture.check_cluster()
        self._fixture.wait_until_reads(self._fixture.b, self._fixture.a)

    def other_weights(self) -> None:
        fixture = self._fixture
        fixture.link.point_at(fixture.files.tuned_model)
        tuned = fixture.add_engine("vllm-tuned", yaml=reads_yaml())
        fixture.link.point_at(fixture.link.original)

        def read_from_it() -> None:
            self._check_passed_over(tuned, "other weights than the reader")

        fixture.must_fail_without("differs_from", [tuned], read_from_it, "wrong output")
        read_from_it()
        fixture.stop_engine(tuned)

    def other_model(self) -> None:
        other = self._fixture.add_engine("vllm-windowed", model=Model(self._fixture.files.windowed_model), yaml=reads_yaml())
        self._check_passed_over(other, f"it runs {self._fixture.files.windowed_model}")
        self._fixture.stop_engine(other)

    def unmodified_peer(self) -> None:
        if self._fixture.vllm_version >= (0, 34):
            print("    skipped, because this vLLM cannot serve a request without the plugin", flush=True)
            return
        other = self._fixture.add_engine("vllm-unmodified", variables={"VLLM_PLUGINS": TEST_PLUGINS})
        self._check_passed_over(other, "it has no engine plugin")
        self._outputs.store(other, "later")
        self._fixture.stop_engine(other)

    def upgraded_and_killed_peer(self) -> None:
        """A peer with the previous release's plugin restarts with the current one at the same address, and dies during a read."""
        fixture = self._fixture
        b, ports = fixture.b, f"p2p_init_ports: [{fixture.ports.take()}]\np2p_lookup_ports: [{fixture.ports.take()}]\n"
        path = os.pathsep.join([install.released_plugin_path(self._launcher.installation), self._launcher.env["PYTHONPATH"]])
        plugins = "kvctrl_lmcache," + TEST_PLUGINS.replace("lmcache_probes,", "")
        old = fixture.add_engine("vllm-old", yaml=ports, variables={"PYTHONPATH": path, "VLLM_PLUGINS": plugins})
        self._check_passed_over(old, "older than 0.15.0")
        self._outputs.check(old, self._outputs.store(old, "later"))
        fixture.stop_engine(old)

        new = fixture.add_engine("vllm-upgraded", yaml=ports)
        with fixture.counting(b, "failed", 0):
            fixture.wait_until_reads(b, new)
        prompt, start = fixture.held_by(new, "orphaned"), time.monotonic()
        with fixture.during_read(b, prompt) as waiting:
            fixture.kill_engine(new)
        expect("cached tokens of the request whose peer died", waiting.result(), 0)
        _check_duration("the request whose peer died", start, TIMEOUT_SECONDS + COMPUTE_SECONDS)
        fixture.check_read(b, fixture.held_by(fixture.a))
        wait_until(f"{b.name} has its full size again", lambda: fixture.fill(self._outputs, b)[1] == CPU_CACHE_CHUNKS,
                   RECOVERY_SECONDS, interval=30)

    def two_ranks(self) -> None:
        """Each rank has a process of its own. An engine with other parallelism misses, in both directions."""
        fixture, path = self._fixture, self._launcher.installation.two_rank_model
        engines = fixture.add_pair("vllm-ranks", Model(path, ranks=2))
        self._check_both_directions(engines, ranks=2)
        single = fixture.add_engine("vllm-single", model=Model(path, values_per_token=256), yaml=reads_yaml())
        for reader, holder in (single, engines[0]), (engines[1], single):
            fixture.check_read(reader, fixture.held_by(holder), cached=0)
            fixture.wait_log(reader.name, "give both engines the same parallelism")
        for engine in *engines, single:
            fixture.stop_engine(engine)

    def mla(self) -> None:
        model = Model(os.path.join(self._launcher.installation.families, "deepseek"), values_per_token=576, ranks=2, block_tokens=16)
        for name, yaml, ranks in ("vllm-mla", "extra_config: {save_only_first_rank: false}\n", 2), ("vllm-mla-first", "", 1):
            engines = self._fixture.add_pair(name, model, yaml, {"TEST_FAMILY": "deepseek"})
            self._check_both_directions(engines, ranks)
            for engine in engines:
                self._fixture.stop_engine(engine)

    def data_parallel(self) -> None:
        """The ranks of a dense model read from each other, and from engines without data parallelism."""
        server, ranks = self._fixture.add_data_parallel_ranks()
        self._check_both_directions(ranks, ranks=1)
        self._fixture.check_read(ranks[1], self._fixture.held_by(self._fixture.b))
        self._fixture.stop_engine(server)

    def new_weights(self) -> None:
        """An engine gets new weights during a read. It discards those chunks, and then neither reads nor lends."""
        fixture, outputs = self._fixture, self._outputs
        a, b = fixture.a, fixture.b
        old = fixture.held_by(a, "old")
        with fixture.holding_transfer(b):
            self._abort_during_transfer(old)
            self._replace_weights(b, fixture.files.tuned_model)
            new = outputs.cold(b, "new", old.tokens)
        fixture.wait_log(b.name, "other weights than the peer")
        expect("whether the update changes the output", difference(old.cold_output, new.cold_output) > TOLERANCE, True)
        fixture.check_read(b, new, cached=0)

        self._replace_weights(b, fixture.link.original)
        fixture.check_read(b, fixture.held_by(a), cached=0)
        fixture.check_read(a, fixture.held_by(b), cached=0)
        fixture.wait_log(a.name, "its weights may have changed")

    def _replace_weights(self, engine: Engine, model: str) -> None:
        call(f"{engine.url}/pause", {})
        self._fixture.link.load(engine, model)
        call(f"{engine.url}/resume", {})

    def _check_both_directions(self, engines: list[Engine], ranks: int) -> None:
        for reader, holder in engines, engines[::-1]:
            prompt = self._fixture.held_by(holder)
            self._fixture.wait_in_memory(holder, prompt, prompt.hit)  # on all ranks
            with self._fixture.counting(reader, "hit", ranks):
                self._fixture.check_read(reader, prompt)

    def _check_passed_over(self, unlike: Engine, reason: str) -> None:
        """The unlike engine has the longer prefix, so kvctrl names it first. Engine b must then read the shorter one from a."""
        fixture = self._fixture
        short = fixture.held_by(fixture.a)
        longer = self._continuation(fixture.a, short)
        expect(f"cached tokens on {unlike.name}", request(unlike, longer.tokens)[0], 0)
        fixture.wait_in_memory(unlike, longer, longer.hit)
        with fixture.counting(fixture.b, "refused"):
            fixture.check_read(fixture.b, longer, cached=short.hit)
        fixture.wait_log(fixture.b.name, reason)

    def _continuation(self, engine: Engine, prompt: Prompt) -> Prompt:
        """Returns a prompt with one more chunk, which is not cached yet."""
        return self._outputs.cold(engine, "longer", prompt.tokens[:prompt.hit] + self._outputs.random_tokens(CHUNK_TOKENS) + SUFFIX)

    def _abort_during_transfer(self, prompt: Prompt) -> None:
        b = self._fixture.b
        self._log_offset = len(self._fixture.log(b.name))
        with traffic.open_request(b, prompt.tokens, **DO_NOT_STORE):
            self._fixture.wait_transfer(b)
        traffic.wait_waiting(b, 0)

    def _wait_end_of_read(self, prompt: Prompt, failure: str) -> None:
        fixture, b = self._fixture, self._fixture.b
        wait_until("the read ends", lambda: failure in fixture.log(b.name)[self._log_offset:] or fixture.tokens_in_memory(b, prompt))


def _check_duration(what: str, start: float, limit: float) -> None:
    seconds = time.monotonic() - start
    print(f"    {what} took {seconds:.1f} s", flush=True)
    if seconds > limit:
        raise CheckFailed(f"{what} took {seconds:.1f} s, want at most {limit} s")
