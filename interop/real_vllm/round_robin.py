"""Measures what reads from peers gain behind round robin, and what they add to a request that misses everywhere.

Three engines read from their peers, and three others do not. Requests are sent one at a time. Times are reported but not checked.
"""

from __future__ import annotations

import math
import random
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster import Cluster
from processes import Ports, Process
from real_vllm.client import call
from real_vllm.in_process_recipe import Recipe
from real_vllm.launcher import Launcher, wait_healthy
from real_vllm.model import BLOCK_TOKENS, CHUNK_TOKENS, VOCABULARY, Model
from real_vllm.outputs import CheckFailed, expect

ENGINES = 3
CONVERSATIONS = 12
TURNS = 5
FIRST_TURN_TOKENS = (1500, 2500)  # the least and the most
FOLLOW_UP_TOKENS = (100, 300)  # what a follow-up adds: the last reply and a new message
MAX_MODEL_TOKENS = 4096
MISS_ROUNDS = 100
MISS_TOKENS = 2 * CHUNK_TOKENS + 6
MAX_GAP_POINTS = 5  # between the hit rates of session affinity and of reads, if each cache can hold all conversations
AFFINITY = "session affinity"
READS = "round robin with reads"
NO_READS = "round robin without reads"


@dataclass(frozen=True)
class Turn:
    conversation: int
    tokens: int  # the length of the whole prompt


@dataclass(frozen=True)
class Response:
    seconds: float  # to the first and only token
    prompt_tokens: int
    cached_tokens: int  # in vLLM's own cache or in LMCache


@dataclass(frozen=True)
class Fleet:
    """The URLs of the engines that read from their peers, and of the others."""

    readers: list[str]
    others: list[str]


def schedule(rng: random.Random) -> list[Turn]:
    """Returns the turns of all conversations, which are interleaved at random."""
    order = list(range(CONVERSATIONS)) * TURNS
    rng.shuffle(order)
    lengths = [0] * CONVERSATIONS
    turns = []
    for number in order:
        shortest, longest = FOLLOW_UP_TOKENS if lengths[number] else FIRST_TURN_TOKENS
        lengths[number] += rng.randint(shortest, longest)
        turns.append(Turn(number, lengths[number]))
    return turns


def complete(url: str, prompt: list[int]) -> Response:
    start = time.monotonic()
    usage = call(f"{url}/v1/completions", {"prompt": prompt, "max_tokens": 1, "temperature": 0})["usage"]
    seconds = time.monotonic() - start
    details = usage["prompt_tokens_details"] or {}
    return Response(seconds, len(prompt), details.get("cached_tokens", 0))


def hit_rate(responses: Sequence[Response]) -> float:
    cached_tokens = sum(response.cached_tokens for response in responses)
    prompt_tokens = sum(response.prompt_tokens for response in responses)
    return 100 * cached_tokens / prompt_tokens


def median_with_interval(values: Sequence[float]) -> tuple[float, float, float]:
    """Returns the median, and the ends of its 95% confidence interval."""
    ordered = sorted(values)
    # The number of values below the true median is binomial. This is its normal approximation.
    margin = max(math.floor((len(ordered) - 1.96 * math.sqrt(len(ordered))) / 2) - 1, 0)
    return statistics.median(ordered), ordered[margin], ordered[-1 - margin]


class RoundRobinTest:
    def __init__(self, launcher: Launcher, seed: int) -> None:
        self._launcher = launcher
        self._model = Model(launcher.installation.truncated_model)
        self._ports = Ports()
        self._rng = random.Random(seed)
        self._turns = schedule(self._rng)
        self._lengths = {turn.conversation: turn.tokens for turn in self._turns}  # as of each conversation's last turn
        self._all_chunks = sum(math.ceil(length / CHUNK_TOKENS) for length in self._lengths.values())
        self._cluster = Cluster(launcher.installation.kvctrld, launcher.installation.haproxy, None, self._ports, launcher.run_dir)

    def run(self) -> None:
        self._cluster.start()
        self.large_caches()
        self.small_caches()

    def large_caches(self) -> None:
        print(f"  Each CPU cache holds all conversations, which have {self._all_chunks} chunks", flush=True)
        with self._running(self._all_chunks) as fleet:
            rates = self._compare_policies(fleet)
            self._time_misses(fleet)
        if rates[READS] < rates[AFFINITY] - MAX_GAP_POINTS:
            raise CheckFailed(f"the hit rate with reads is more than {MAX_GAP_POINTS} points below that of session affinity")

    def small_caches(self) -> None:
        print("  Each CPU cache holds a third of that", flush=True)
        with self._running(self._all_chunks // 3) as fleet:
            self._compare_policies(fleet)

    def _compare_policies(self, fleet: Fleet) -> dict[str, float]:
        """Prints the statistics of each policy's follow-up turns, and returns its hit rate."""
        policies: dict[str, Callable[[int, Turn], str]] = {
            AFFINITY: lambda _, turn: fleet.others[turn.conversation % ENGINES],
            READS: lambda position, _: fleet.readers[position % ENGINES],
            NO_READS: lambda position, _: fleet.others[position % ENGINES],
        }
        rates = {}
        for name, choose_engine in policies.items():
            follow_ups = self._converse(choose_engine)
            rates[name] = hit_rate(follow_ups)
            deciles = statistics.quantiles((1000 * response.seconds for response in follow_ups), n=10)
            median_ms = deciles[4]
            p90_ms = deciles[8]
            print(f"    {name:<25}  hit rate {rates[name]:4.1f}%, "
                  f"first token in {median_ms:.0f} ms (median) and {p90_ms:.0f} ms (p90)", flush=True)
        return rates

    def _converse(self, choose_engine: Callable[[int, Turn], str]) -> list[Response]:
        """Sends all turns, and returns the responses to the follow-ups.

        Each call draws new tokens, so a policy never hits the chunks that an earlier policy has left in the caches.
        """
        texts = {number: self._rng.choices(VOCABULARY, k=length) for number, length in self._lengths.items()}
        started = set()
        follow_ups = []
        for position, turn in enumerate(self._turns):
            url = choose_engine(position, turn)
            response = complete(url, texts[turn.conversation][:turn.tokens])
            if turn.conversation in started:
                follow_ups.append(response)
            started.add(turn.conversation)
        return follow_ups

    def _time_misses(self, fleet: Fleet) -> None:
        """Times pairs of new prompts, one on an engine that reads and one on another, in alternating order."""
        differences = []
        baseline = []
        for number in range(MISS_ROUNDS):
            for reader, other in zip(fleet.readers, fleet.others):
                order = (reader, other) if number % 2 else (other, reader)
                seconds = {url: self._miss(url) for url in order}
                differences.append(1000 * (seconds[reader] - seconds[other]))
                baseline.append(1000 * seconds[other])
        added, low, high = median_with_interval(differences)
        print(f"    reads add {added:.1f} ms (95% confidence interval {low:.1f} to {high:.1f}) "
              f"to a miss of {statistics.median(baseline):.0f} ms", flush=True)

    def _miss(self, url: str) -> float:
        response = complete(url, self._rng.choices(VOCABULARY, k=MISS_TOKENS))
        expect("cached tokens of a new prompt", response.cached_tokens, 0)
        return response.seconds

    @contextmanager
    def _running(self, chunks: int) -> Iterator[Fleet]:
        readers = [self._start(f"reader-{number}-{chunks}", chunks, Recipe().peer_reads_yaml()) for number in range(ENGINES)]
        others = [self._start(f"other-{number}-{chunks}", chunks, "") for number in range(ENGINES)]
        try:
            for url, process in readers + others:
                wait_healthy(process, f"{url}/health")
                self._miss(url)  # An engine's first request is slow.
            yield Fleet([url for url, _ in readers], [url for url, _ in others])
        finally:
            for _, process in readers + others:
                process.terminate()

    def _start(self, name: str, chunks: int, more_yaml: str) -> tuple[str, Process]:
        """Starts an engine with the guide's settings. As the guide advises, its CPU cache is twice as large as vLLM's own."""
        recipe = Recipe()
        port = self._ports.take()
        directory = Path(self._launcher.run_dir, name)
        directory.mkdir()
        yaml = recipe.lmcache_yaml(name, self._cluster.endpoint, self._ports, self._model, disk=False)
        (directory / "lmcache.yaml").write_text(f"{yaml}max_local_cpu_size: {self._model.gib(chunks)}\n{more_yaml}")
        variables, command = recipe.engine(self._model, self._launcher.installation.versions["lmcache"], port)
        vllm_cache_blocks = chunks * CHUNK_TOKENS // BLOCK_TOKENS // 2
        new_values = {"--max-model-len": MAX_MODEL_TOKENS, "--num-gpu-blocks-override": vllm_cache_blocks}
        for flag, value in new_values.items():
            value_position = command.index(flag) + 1
            command[value_position] = str(value)
        return f"http://127.0.0.1:{port}", self._launcher.start(name, command, str(directory), variables)
