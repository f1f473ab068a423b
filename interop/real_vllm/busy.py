"""Runs commands on in-process engines that are serving prompts with a shared prefix, with and without kvctrl-lmcache."""

import itertools
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from processes import wait_until
from real_vllm import traffic
from real_vllm.clears import ClearTest
from real_vllm.crowd import CrowdTest
from real_vllm.in_process_fixture import CPU, DISK, SLOW, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.loads import LoadTest
from real_vllm.model import CHUNK_TOKENS
from real_vllm.outputs import LOSSY_TOLERANCE, CheckFailed, Engine, OutputChecker, Prompt, expect, must_fail
from real_vllm.probes import Chunk, relative_error

CHUNKS = 4  # in each prompt. Two such requests do not fit in vLLM's own cache together.
SHARED_PROMPTS = 12  # enough for both engines to evict each one before its next turn
TURNOVERS = 2
TTL_SECONDS = 3
MAX_COMPRESSION_ERROR = 0.25  # relative to the norm of a chunk


class BusyTest:
    def __init__(self, fixture: InProcessFixture, seed: int) -> None:
        self._fixture = fixture
        self._outputs = OutputChecker(seed)
        self._seed = seed
        self._a, self._b = fixture.a, fixture.b
        self._outputs.check_sensitivity(self._a)
        self._bystander, *prompts = self._outputs.with_shared_prefix(self._b, 1 + SHARED_PROMPTS, CHUNKS)
        self._shared = itertools.cycle(prompts)

    def run_unmodified(self) -> None:
        """Runs as many commands as unmodified engines survive, and then confirms that they fail the plugin's tests."""
        self._run(self.caches_keep_their_size, self.copies, self.clear)
        must_fail(self.caches_keep_their_size, "without the plugin", "chunks that fit")
        self._run(self.pin)  # An earlier pin would have explained the smaller cache.
        must_fail(self.move_with_waiting_request, "without the plugin", "completions returned 500")
        loads = LoadTest(self._fixture, self._outputs)
        for scenario in self.move_of_awaited_prefix, loads.one_token_left, loads.failed_load:
            must_fail(scenario, "without the plugin", "wrong output")
        must_fail(self.compress_with_waiting_request, "without the plugin", "completions returned 500")

    def run_with_plugin(self) -> None:
        loads = LoadTest(self._fixture, self._outputs)
        crowd = CrowdTest(self._fixture, self._outputs, self._seed)
        self._run(loads.one_token_left, loads.preemption_with_cached_output, loads.failed_load, loads.abort_during_failed_load,
                  loads.abort_while_waiting, loads.full_sync_with_waiting_request,
                  self.move_of_awaited_prefix, self.move_with_waiting_request, self.slow_transfers, self.compress_with_waiting_request,
                  self.requests_for_compressed_prompt, self.decompress, self.many_moves, self.clear, self.pins_end,
                  crowd.clears_among_requests, crowd.everything_at_once, self.caches_keep_their_size)
        if self._fixture.vllm_version >= (0, 36):
            self._run(loads.speculative_decoding)
        with self._fixture.probes[self._a].enabled("release-early"):
            must_fail(self.slow_transfers, "if the plugin releases pages too early", "wrong output")
        loads.show_that_repairs_are_needed()

    def run_with_two_ranks(self) -> None:
        loads = LoadTest(self._fixture, self._outputs)
        self._run(ClearTest(self._fixture, self._outputs, ranks=2).clear_of_one_tenants_prompt,
                  CrowdTest(self._fixture, self._outputs, self._seed).clears_among_requests,
                  loads.failed_load_on_one_rank, loads.abort_while_waiting, self.move_with_waiting_request, self.copies,
                  self.caches_keep_their_size)
        loads.without("shared_failures", loads.failed_load_on_one_rank, "wrong output")

    def caches_keep_their_size(self) -> None:
        for engine in self._b, self._a:
            self._fixture.check_capacity(self._outputs, engine)

    def move_with_waiting_request(self) -> None:
        prompt = self._cache(self._a, next(self._shared))
        with traffic.waiting_request(self._outputs, self._a, prompt):
            self._move(prompt, self._a, CPU, self._b)
            self._fixture.wait_in_memory(self._a, prompt, 0)
        self._outputs.check(self._b, prompt, cached=prompt.hit)

    def move_of_awaited_prefix(self) -> None:
        """Moves the beginning of a waiting request's prompt. What the request then adds to the cache must be right."""
        moved, waiting = self._outputs.with_shared_prefix(self._b, 2, CHUNKS)
        self._cache(self._b, moved)
        with traffic.waiting_request(self._outputs, self._b, waiting, may_fail=not self._fixture.has_plugin):
            self._move(moved, self._b, CPU, self._a)
        self._outputs.check(self._b, self._cache(self._b, waiting), cached=waiting.hit)

    def copies(self) -> None:
        """Unlike a move, a copy is safe on a busy engine without the plugin. See move_of_awaited_prefix."""
        for source, destination in (self._b, self._a), (self._a, self._b):
            self._move_while_busy(self._cache(source, next(self._shared)), source, CPU, destination, copy=True)

    def many_moves(self) -> None:
        """Moves and copies twice a cache's size, and kills the leader halfway."""
        a, b = self._a, self._b
        routes = (a, CPU, b), (b, CPU, a), (a, DISK, b)
        kinds = [(source, location, destination, copy) for copy in (False, True) for source, location, destination in routes]
        on_disk = [self._outputs.store(a, "disk", CHUNKS) for _ in range(2)]
        transferred: Counter[str] = Counter()
        target = TURNOVERS * CPU_CACHE_CHUNKS
        has_failed_over = False
        for source, location, destination, copy in itertools.islice(itertools.cycle(kinds), target):
            if location == DISK:
                prompt = on_disk.pop(0)
                on_disk.append(self._outputs.store(a, "disk", CHUNKS))
            else:
                prompt = self._cache(source, next(self._shared))
            transferred[location] += self._move_while_busy(prompt, source, location, destination, copy)
            if transferred.total() >= target:
                print(f"    transferred {transferred[CPU]} chunks from memory and {transferred[DISK]} from disk", flush=True)
                return
            if transferred.total() >= target / 2 and not has_failed_over:
                self._kill_leader_during_move()
                has_failed_over = True
        raise CheckFailed(f"{target} moves transferred {transferred.total()} chunks, want {target}")

    def slow_transfers(self) -> None:
        """Fills the source's cache with other prompts while the destination has yet to read the moved one."""
        for location in CPU, DISK:
            prompt = self._outputs.store(self._a, "slowly moved", CHUNKS)
            if location == DISK:
                self._outputs.turn_over(self._a, CPU_CACHE_CHUNKS)
            self._fixture.wait_lookup(prompt, {self._a: location})
            with self._held_move(prompt, location) as move:
                self._outputs.turn_over(self._a, CPU_CACHE_CHUNKS)
            move.result()
            self._outputs.check(self._b, prompt, cached=prompt.hit)

    def clear(self) -> None:
        for engine in self._a, self._b:
            idle = self._cache(engine, self._outputs.store(engine, "idle"))
            with self._traffic(engine, next(self._shared)):
                self._fixture.kvctrld("clear", engine.name)
            self._fixture.wait_in_memory(engine, idle, 0)

    def pin(self) -> None:
        prompt = self._cache(self._b, next(self._shared))
        with self._traffic(self._b, prompt):
            self._fixture.command(prompt, "pin", self._b.name)
        self._outputs.turn_over(self._b, CPU_CACHE_CHUNKS)
        self._outputs.check(self._b, prompt, cached=prompt.hit)

    def pins_end(self) -> None:
        """Pinned prompts survive a turnover until an unpin, or until their TTL ends while the whole cluster is down."""
        b = self._b
        cluster = self._fixture.cluster
        released, expired = (self._cache(b, self._outputs.store(b, name)) for name in ("released", "expired"))
        with self._traffic(b, released):
            self._fixture.command(released, "pin", b.name)
            self._fixture.command(expired, "pin", b.name, "--ttl=1h")
        self._outputs.turn_over(b, CPU_CACHE_CHUNKS)
        self._outputs.check(b, released, expired)

        self._fixture.command(released, "unpin", b.name)
        self._fixture.command(expired, "pin", b.name, f"--ttl={TTL_SECONDS}s")
        for replica in cluster.running():
            replica.kill()
        time.sleep(TTL_SECONDS)
        self._outputs.turn_over(b, CPU_CACHE_CHUNKS)
        self._outputs.check(b, released, expired, cached=0)
        cluster.start()
        self._fixture.check_cluster()
        for engine in self._a, b:
            self._fixture.wait_full_sync(engine)

    def compress_with_waiting_request(self) -> None:
        prompt = self._cache(self._b, self._outputs.store(self._b, "compressed", CHUNKS))
        with traffic.waiting_request(self._outputs, self._b, prompt):
            self._fixture.command(prompt, "compress", self._b.name, *SLOW)
        self._outputs.check(self._b, prompt, cached=None)

    def requests_for_compressed_prompt(self) -> None:
        """Compressed chunks are a miss, also for other prompts with that prefix, and are then cached again."""
        prompt = self._cache(self._b, next(self._shared))
        self._fixture.command(prompt, "compress", self._b.name, *SLOW)
        self._outputs.check(self._b, self._bystander, cached=0)
        self._outputs.check(self._b, prompt, cached=CHUNK_TOKENS)
        self._outputs.check(self._b, prompt, cached=prompt.hit)
        with self._traffic(self._b, prompt):
            self._fixture.command(prompt, "compress", self._b.name, *SLOW)
        self._cache(self._b, prompt)

    def decompress(self) -> None:
        """A decompressed prompt has the right contents, hits, moves and is evicted."""
        a, b = self._a, self._b
        prompt, other = (self._cache(b, self._outputs.store(b, name)) for name in ("decompressed", "other"))
        originals = self._contents(b, prompt) + self._contents(b, other)
        prompt.tolerance = other.tolerance = LOSSY_TOLERANCE
        with self._traffic(b, next(self._shared)):
            for command, target in itertools.product(("compress", "decompress"), (prompt, other)):
                self._fixture.command(target, command, b.name, *SLOW)
        restored = self._contents(b, prompt)
        _check_restored(restored + self._contents(b, other), originals)

        self._move(prompt, b, CPU, a)
        self._fixture.wait_lookup(prompt, {a: CPU})
        expect("whether the move kept every byte", self._contents(a, prompt) == restored, True)
        for engine, held in (a, prompt), (b, other):
            self._outputs.turn_over(engine, CPU_CACHE_CHUNKS)
            self._fixture.wait_lookup(held, {})
            self._outputs.check(engine, held, cached=0)

    def _run(self, *scenarios: Callable[[], None]) -> None:
        for scenario in scenarios:
            print(f"  {scenario.__name__}", flush=True)
            scenario()
            self._fixture.check_logs("degraded mode", "Double free")
        self._fixture.check_cluster()
        print(f"  {self._outputs.summary()}", flush=True)

    def _kill_leader_during_move(self) -> None:
        prompt = self._cache(self._a, self._outputs.store(self._a, "interrupted", CHUNKS))
        with self._traffic(self._a, prompt), self._held_move(prompt, CPU) as move:
            self._fixture.fail_over()
        print(f"    killed the leader during a move: {str(move.exception() or 'it succeeded').strip()}", flush=True)
        self._fixture.wait_in_memory(self._b, prompt, prompt.hit)
        self._outputs.check(self._b, prompt, cached=prompt.hit)

    def _move_while_busy(self, prompt: Prompt, source: Engine, location: str, destination: Engine, copy: bool) -> int:
        """Returns the number of chunks that the destination lacked and has read."""
        probes = self._fixture.probes[destination]
        before = probes.received_chunks()
        with self._traffic(source, prompt):
            self._move(prompt, source, location, destination, copy)
        self._fixture.wait_in_memory(destination, prompt, prompt.hit)
        self._outputs.check(destination, prompt, cached=prompt.hit)
        return probes.received_chunks() - before

    @contextmanager
    def _held_move(self, prompt: Prompt, location: str) -> Iterator[Future[Any]]:
        """Starts a move from a to b, and keeps b from reading the chunks until the block ends."""
        probes = self._fixture.probes[self._b]
        before = probes.received_chunks()
        with ThreadPoolExecutor(1) as pool, probes.enabled("hold"):
            move = pool.submit(self._move, prompt, self._a, location, self._b)
            wait_until("the transfer begins", lambda: probes.received_chunks() > before or move.done())
            if move.done():
                raise CheckFailed(f"the move ended without a transfer: {move.result()}")
            yield move

    def _move(self, prompt: Prompt, source: Engine, location: str, destination: Engine, copy: bool = False) -> Any:
        return self._fixture.command(prompt, "move", f"{source.name}/{location}", destination.name, f"--copy={copy}", *SLOW)

    def _traffic(self, engine: Engine, prompt: Prompt) -> AbstractContextManager[None]:
        """Sends a prompt to one engine, and another one with the shared prefix to both."""
        return traffic.requests(self._outputs, [(engine, prompt), (self._a, self._bystander), (self._b, self._bystander)])

    def _cache(self, engine: Engine, prompt: Prompt) -> Prompt:
        return self._fixture.cache(self._outputs, engine, prompt)

    def _contents(self, engine: Engine, prompt: Prompt) -> list[Chunk]:
        return self._fixture.probes[engine].loaded_chunks(lambda: self._outputs.check(engine, prompt))


def _check_restored(restored: list[Chunk], originals: list[Chunk]) -> None:
    """Checks that each decompressed chunk is close to its own original, and to no other."""
    own = max(relative_error(*pair) for pair in zip(restored, originals, strict=True))
    other = min(relative_error(restored[i], originals[j]) for i, j in itertools.permutations(range(len(originals)), 2))
    result = f"decompressed chunks differ from their originals by at most {own:.0%}, and from other chunks by at least {other:.0%}"
    if not 0 < own <= MAX_COMPRESSION_ERROR < other:
        raise CheckFailed(f"{result}, want {MAX_COMPRESSION_ERROR:.0%} to separate them")
    print(f"    {result}", flush=True)
