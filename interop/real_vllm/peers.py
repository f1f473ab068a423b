"""Checks reads from peers: every answer equals a cold run's, and whatever cannot be read is only a miss."""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import statistics
import time
from collections.abc import Collection

from processes import wait_until
from real_vllm import peers_example, peers_faults, traffic
from real_vllm.client import call
from real_vllm.crowd import CrowdTest
from real_vllm.in_process_fixture import CPU, DISK
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.launcher import Launcher
from real_vllm.model import CHUNK_TOKENS, Model
from real_vllm.mp_recipe import SERVED_MODEL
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
from real_vllm.peers_fixture import RECOVERY_SECONDS, TIMEOUT_SECONDS, PeersFixture, counted_reads, metric, previous_plugin_variables, reads_yaml
from real_vllm.peers_lossy import LossyTest
from real_vllm.sharing_moves import TEST_PLUGINS
from real_vllm.variants import PLAIN, tenant

# Each step can run alone.
OWN_STEPS = ("reads", "scopes", "lossy", "step_cost", "one_handshake", "aborted_read", "expired_loan", "frozen_peer", "failover", "crowd",
             "other_weights", "other_model", "unmodified_peer", "upgraded_and_killed_peer", "two_ranks", "defaults", "mla",
             "data_parallel", "new_weights")
STEPS = ("example", *peers_faults.STEPS, *OWN_STEPS)
WAITING_REQUESTS, TIMED_STEPS = 16, 60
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
        if "example" in steps:  # It comes first, because it ends every process, including the launcher's fork server.
            print("  example", flush=True)
            peers_example.check(self._launcher, OutputChecker(self._seed))
        if faults := [step for step in peers_faults.STEPS if step in steps]:
            peers_faults.FaultsTest(self._launcher, self._seed).run(faults)
            self._launcher.stop()  # Later engines must not inherit the address of the first one.
        selected = [step for step in OWN_STEPS if step in steps]
        for step in selected:
            print(f"  {step}", flush=True)
            getattr(self, step)()
            self._fixture.check_logs("degraded mode", "Double free", "a read from peers has failed", "cannot read from peers")
        if selected:
            for engine in self._fixture.a, self._fixture.b:
                self._fixture.check_capacity(self._outputs, engine)
        print(f"  {self._outputs.summary()}", flush=True)

    def reads(self) -> None:
        """Conversations alternate between the engines, and each turn reads only what its engine lacks."""
        fixture = self._fixture
        outputs = self._outputs
        a, b = fixture.a, fixture.b
        outputs.check_sensitivity(a)
        first = fixture.held_by(a)
        bytes_before = metric(b, "read_bytes_total")
        reads_before = metric(b, "read_seconds_count")
        with fixture.counting(b, "hit"):
            fixture.check_read(b, first)
        got = metric(b, "read_bytes_total"), metric(b, "read_seconds_count")
        prompt_bytes = fixture.model.gib(PROMPT_CHUNKS) * 2**30
        expect("bytes and durations in the metrics", got, (bytes_before + prompt_bytes, reads_before + 1))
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
        tokens = self._outputs.random_tokens(HIT) + SUFFIX
        sql = fixture.files.adapter("sql")
        cold = {}
        for variant in sql, tenant("alice"):
            _, cold[variant] = variant.send(fixture.a, tokens)
            tokens_flag = Prompt("scoped", tokens, []).flag
            lookup = functools.partial(fixture.lookup, tokens_flag, *variant.flags)
            eventually(f"the holders for {variant.name}", lookup, {fixture.a.name: [CPU, HIT]})
        plain = cold[tenant("alice")]  # A tenant does not change the output, unlike an adapter.
        for variant, want in (sql, 0), (PLAIN, 0), (tenant("bob"), 0), (tenant("alice"), HIT):
            cached, output = variant.send(fixture.b, tokens, store=False)
            expect(f"cached tokens for {variant.name}", cached, want)
            change = difference(output, cold.get(variant, plain))
            expect(f"whether the output for {variant.name} is right", change <= TOLERANCE, True)

    def lossy(self) -> None:
        LossyTest(self._fixture).run()

    def step_cost(self) -> None:
        """Compares a decoding step beside requests that wait for their reads with one of an engine that does not read."""
        fixture = self._fixture
        prompt = fixture.held_by(fixture.a)
        flags, variables = ("--served-model-name", SERVED_MODEL), {"TEST_WITHOUT_SWITCHES": "1"}
        reader = fixture.add_engine("vllm-reader", *flags, yaml=reads_yaml() + "lookup_timeout_ms: 600000\n", variables=variables)
        plain = fixture.add_engine("vllm-plain", *flags, variables=variables)
        with contextlib.ExitStack() as waiting, fixture.holding_transfer(reader):
            for _ in range(WAITING_REQUESTS):
                waiting.enter_context(traffic.open_request(reader, prompt.tokens, **DO_NOT_STORE))
            traffic.wait_waiting(reader, WAITING_REQUESTS)
            with_reads, without = self._time_steps(reader, WAITING_REQUESTS), self._time_steps(plain, 0)
        print(f"    a step takes the scheduler {with_reads[0] * 1000:.2f} ms of CPU time with {WAITING_REQUESTS} reads, "
              f"and {without[0] * 1000:.2f} ms with reads off", flush=True)
        expect("round trips of a step with reads and without", (with_reads[1], without[1]), (1, 0))
        for engine in reader, plain:
            fixture.shut_down(engine)

    def _time_steps(self, engine: Engine, waiting: int) -> tuple[float, int]:
        """Returns the scheduler's median CPU time in a step, and the most round trips."""
        probes = self._fixture.probes[engine]
        with probes.enabled("steps"):
            request(engine, SUFFIX, max_tokens=TIMED_STEPS)
            seconds, round_trips = zip(*probes.steps(waiting))
        return statistics.median(seconds), max(round_trips)

    def one_handshake(self) -> None:
        """Only the first read and the first move to a peer shake hands."""
        fixture = self._fixture
        a, b = fixture.a, fixture.b

        def read_and_move() -> int:
            fixture.check_read(b, fixture.held_by(a))
            moved = fixture.held_by(b, "moved")
            fixture.command(moved, "move", b.name, a.name)
            self._outputs.check(a, moved)
            return fixture.probes[b].handshakes()

        totals = [read_and_move() for _ in range(4)]  # On a busy machine, a late probe can repeat the handshake.
        expect(f"whether a later round has added no handshake to {totals}", len(set(totals)) < len(totals), True)

    def aborted_read(self) -> None:
        """The read ends without its request, and the lent pages survive a turnover of the holder's cache."""
        fixture = self._fixture
        prompt = fixture.held_by(fixture.a)
        with fixture.holding_transfer(fixture.b):
            self._abort_during_transfer(prompt)
            self._outputs.turn_over(fixture.a, CPU_CACHE_CHUNKS)
        # The read normally succeeds, but on a busy machine the turnover can take longer than the loan lasts.
        self._wait_end_of_read(prompt, "its loan expired")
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
        """The holder is frozen during a read. That request times out and misses, but does not delay any other."""
        fixture = self._fixture
        a, b = fixture.a, fixture.b
        own = fixture.held_by(b, "own")
        first = fixture.held_by(a)
        second = fixture.held_by(a)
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
        shared = fixture.held_by(a)
        unknown = self._outputs.cold(b, "unknown", self._outputs.random_tokens(HIT) + SUFFIX)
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
        b = fixture.b
        ports = f"p2p_init_ports: [{fixture.ports.take()}]\np2p_lookup_ports: [{fixture.ports.take()}]\n"
        old = fixture.add_engine("vllm-old", yaml=ports, variables=previous_plugin_variables(self._launcher))
        fixture.check_read(b, fixture.held_by(old))
        fixture.stop_engine(old)

        new = fixture.add_engine("vllm-upgraded", yaml=ports)
        with fixture.counting(b, "failed", 0):
            fixture.wait_until_reads(b, new)
        prompt = fixture.held_by(new, "orphaned")
        start = time.monotonic()
        with fixture.during_read(b, prompt) as waiting:
            fixture.kill_engine(new)
        expect("cached tokens of the request whose peer died", waiting.result(), 0)
        _check_duration("the request whose peer died", start, TIMEOUT_SECONDS + COMPUTE_SECONDS)
        fixture.check_read(b, fixture.held_by(fixture.a))

        def has_full_capacity() -> bool:
            _, kept_chunks = fixture.fill(self._outputs, b)
            return kept_chunks == CPU_CACHE_CHUNKS

        wait_until(f"{b.name} has its full size again", has_full_capacity, RECOVERY_SECONDS, interval=30)

    def two_ranks(self) -> None:
        """Each rank has a process of its own. An engine with other parallelism misses, in both directions."""
        fixture = self._fixture
        path = self._launcher.installation.two_rank_model
        engines = fixture.add_pair("vllm-ranks", Model(path, ranks=2))
        self._check_both_directions(engines, ranks=2)
        single = fixture.add_engine("vllm-single", model=Model(path, values_per_token=256), yaml=reads_yaml())
        for reader, holder in (single, engines[0]), (engines[1], single):
            fixture.check_read(reader, fixture.held_by(holder), cached=0)
            fixture.wait_log(reader.name, "give both engines the same parallelism")
        for engine in *engines, single:
            fixture.stop_engine(engine)

    def defaults(self) -> None:
        """Two ranks without an ID or a hash seed are one instance, whose pins hold. It shares with an engine that has both."""
        fixture = self._fixture
        model = Model(self._launcher.installation.two_rank_model, ranks=2)
        unnamed = fixture.add_engine("vllm-unnamed", model=model, yaml=reads_yaml() + "lmcache_instance_id: null\n")
        named = fixture.add_engine("vllm-named", model=model, yaml=reads_yaml(), variables={"PYTHONHASHSEED": "0"})
        prompt = self._outputs.store(unnamed, "pinned")
        eventually("number of the prompt's holders", lambda: len(fixture.lookup(prompt.flag)), 1)
        engine = Engine(next(iter(fixture.lookup(prompt.flag))), unnamed.url)
        fixture.wait_in_memory(engine, prompt, prompt.hit)
        fixture.command(prompt, "pin", engine.name)
        self._outputs.turn_over(engine, CPU_CACHE_CHUNKS)
        self._outputs.check(engine, prompt)
        self._check_both_directions([engine, named], ranks=2)
        for each in unnamed, named:
            fixture.stop_engine(each)

    def mla(self) -> None:
        """Reads work whether every rank of an MLA model stores chunks, or only the first one."""
        path = os.path.join(self._launcher.installation.families, "deepseek")
        model = Model(path, values_per_token=576, ranks=2, block_tokens=16)
        cases = [("vllm-mla", "extra_config: {save_only_first_rank: false}\n", 2), ("vllm-mla-first", "", 1)]
        for name, yaml, ranks in cases:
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
        """An engine gets new weights during a read. It discards those chunks, and shares again once it has its peer's weights."""
        fixture = self._fixture
        outputs = self._outputs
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
        fixture.wait_until_reads(b, a)
        fixture.wait_until_reads(a, b)

    def _replace_weights(self, engine: Engine, model: str) -> None:
        call(f"{engine.url}/pause", {})
        self._fixture.link.load(engine, model)
        call(f"{engine.url}/resume", {})

    def _check_both_directions(self, engines: list[Engine], ranks: int) -> None:
        first, second = engines
        for reader, holder in (first, second), (second, first):
            prompt = self._fixture.held_by(holder)
            self._fixture.wait_in_memory(holder, prompt, prompt.hit)  # on all ranks
            with self._fixture.counting(reader, "hit", ranks):
                self._fixture.check_read(reader, prompt)

    def _check_passed_over(self, incompatible: Engine, reason: str) -> None:
        """Checks that engine b does not read from an incompatible engine, and logs the reason.

        That engine has the longer prefix, so kvctrl lists it first. Engine b must read the shorter one from a instead.
        """
        fixture = self._fixture
        short = fixture.held_by(fixture.a)
        longer = self._continuation(fixture.a, short)
        cached_tokens, _ = request(incompatible, longer.tokens)
        expect(f"cached tokens on {incompatible.name}", cached_tokens, 0)
        fixture.wait_in_memory(incompatible, longer, longer.hit)
        with fixture.counting(fixture.b, "refused"):
            fixture.check_read(fixture.b, longer, cached=short.hit)
        fixture.wait_log(fixture.b.name, reason)

    def _continuation(self, engine: Engine, prompt: Prompt) -> Prompt:
        """Returns a prompt with one more chunk, which is not cached yet."""
        tokens = prompt.tokens[:prompt.hit] + self._outputs.random_tokens(CHUNK_TOKENS) + SUFFIX
        return self._outputs.cold(engine, "longer", tokens)

    def _abort_during_transfer(self, prompt: Prompt) -> None:
        b = self._fixture.b
        self._log_offset = len(self._fixture.log(b.name))
        with traffic.open_request(b, prompt.tokens, **DO_NOT_STORE):
            self._fixture.wait_transfer(b)
        traffic.wait_waiting(b, 0)

    def _wait_end_of_read(self, prompt: Prompt, failure: str) -> None:
        """Waits until engine b has either logged the failure or cached the prompt."""
        fixture = self._fixture
        b = self._fixture.b

        def has_ended() -> bool:
            new_log = fixture.log(b.name)[self._log_offset:]
            return failure in new_log or fixture.tokens_in_memory(b, prompt) != 0

        wait_until("the read ends", has_ended)


def _check_duration(what: str, start: float, limit: float) -> None:
    seconds = time.monotonic() - start
    print(f"    {what} took {seconds:.1f} s", flush=True)
    if seconds > limit:
        raise CheckFailed(f"{what} took {seconds:.1f} s, want at most {limit} s")
