"""Saturates engines with prompts that share prefixes, and compares every answer with the prompt's cold run."""

import random
import threading
import time
import uuid
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

from processes import wait_until
from real_vllm.client import metric_sum
from real_vllm.model import CHUNK_TOKENS
from real_vllm.outputs import CheckFailed, Engine, OutputChecker, Prompt, difference, request
from real_vllm.traffic import open_request


@dataclass(frozen=True)
class Size:
    clients: int
    prompts: int
    chunks: int  # of the longest prompt
    output_tokens: int


ON_GPU = Size(clients=32, prompts=40, chunks=11, output_tokens=48)
ON_CPU = Size(clients=6, prompts=6, chunks=4, output_tokens=3)


class Crowd:
    def __init__(self, engines: Sequence[Engine], size: Size, tolerance: float, seed: int) -> None:
        """Runs the prompts cold, each under a tenant of its own."""
        self.engines = list(engines)  # Remove one before it is stopped.
        self._size, self._seed = size, seed
        self._counts: Counter[str] = Counter()
        self._largest_difference = 0.0
        self._done = threading.Event()
        rng, outputs = random.Random(seed), OutputChecker(seed)
        beginnings = [outputs.random_tokens(rng.randrange(300, 600)) for _ in range(3)]
        self.prompts = []
        for number in range(size.prompts):
            # A prompt that ends with its last chunk, or one token later, is loaded before a full CUDA graph.
            length = CHUNK_TOKENS * rng.randint(3, size.chunks) + rng.choice([0, 1, rng.randrange(CHUNK_TOKENS)])
            tokens = (rng.choice(beginnings) + outputs.random_tokens(length))[:length]
            _, output = request(engines[0], tokens, max_tokens=size.output_tokens, cache_salt=uuid.uuid4().hex)
            self.prompts.append(Prompt(f"crowd-{number}", tokens, output, tolerance))

    @contextmanager
    def running(self) -> Iterator[None]:
        self._done.clear()
        with ThreadPoolExecutor(self._size.clients) as pool:
            clients = [pool.submit(self._send, random.Random(f"{self._seed}-{number}")) for number in range(self._size.clients)]
            try:
                yield
            finally:
                self._done.set()
                for client in clients:
                    client.result()

    def wait(self, answers_per_client: int) -> None:
        want = self._counts["answered"] + answers_per_client * self._size.clients
        wait_until("the crowd gets its answers", lambda: self._done.is_set() or self._counts["answered"] >= want, 600)

    def total(self, metric: str) -> int:
        return int(sum(metric_sum(engine.url, f"vllm:{metric}_total") for engine in self.engines))

    def summary(self) -> str:
        return (f"{self._counts['answered']} answers differed from their cold runs by at most {self._largest_difference:.2g}, with "
                f"{self._counts['aborted']} aborts, {self.total('num_preemptions')} preemptions and "
                f"{self.total('external_prefix_cache_hits')} tokens from LMCache")

    def _send(self, rng: random.Random) -> None:
        try:
            while not self._done.is_set():
                self._request(rng.choice(self.engines), rng.choice(self.prompts), rng)
        finally:
            self._done.set()

    def _request(self, engine: Engine, prompt: Prompt, rng: random.Random) -> None:
        if rng.random() < 0.1:
            with open_request(engine, prompt.tokens, max_tokens=self._size.output_tokens):
                time.sleep(rng.uniform(0, 0.2))  # It may be waiting, loading or generating by then.
            self._counts["aborted"] += 1
            return
        # Under another tenant, a prompt is new again. That keeps the engines storing while they reuse their blocks.
        tenant = f"tenant-{self._counts['answered'] // 100}" if rng.random() < 0.3 else None
        length = rng.choice([1, self._size.output_tokens])
        cached, output = request(engine, prompt.tokens, max_tokens=length, cache_salt=tenant)
        change = difference(output, prompt.cold_output[:length])
        if change > prompt.tolerance:
            raise CheckFailed(f"wrong output for a prompt of {len(prompt.tokens)} tokens on {engine.name}, with {cached} cached: a log "
                              f"probability differs from the cold run by {change:.2g}, want at most {prompt.tolerance}")
        self._largest_difference = max(self._largest_difference, change)
        self._counts["answered"] += 1
