"""Keeps engines busy while a test runs commands, and checks every response."""

import http.client
import json
import random
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress

from processes import wait_until
from real_vllm.client import TIMEOUT_SECONDS, ServerError, call, metric_sum
from real_vllm.model import BLOCK_TOKENS, ENGINE_CACHE_TOKENS, MAX_MODEL_TOKENS, VOCABULARY
from real_vllm.outputs import DO_NOT_STORE, OWN_BLOCKS, Engine, OutputChecker, Prompt, expect

CLIENTS_PER_ENGINE = 3
# Two prompts of four chunks with this suffix and the same first chunk fill vLLM's cache. Their outputs then need another
# block each, so one is preempted.
CROWD_SUFFIX = list(VOCABULARY[:3 * BLOCK_TOKENS])


@contextmanager
def requests(outputs: OutputChecker, clients: Sequence[tuple[Engine, Prompt]], store: bool = True) -> Iterator[None]:
    """Has each client repeat its prompt without a pause until the block ends. Every request bypasses vLLM's own cache."""
    done = threading.Event()
    fields = OWN_BLOCKS if store else OWN_BLOCKS | DO_NOT_STORE

    def repeat(engine: Engine, prompt: Prompt) -> None:
        outputs.check_with_fields(engine, prompt, fields)
        while not done.is_set():
            outputs.check_with_fields(engine, prompt, fields)

    with ThreadPoolExecutor(len(clients)) as pool:
        futures = [pool.submit(repeat, *client) for client in clients]
        try:
            yield
        finally:
            done.set()
        for future in futures:
            future.result()


class Crowd:
    """Clients that send random prompts, which also share blocks in vLLM. Some give up early."""

    def __init__(self, outputs: OutputChecker, engines: Sequence[Engine], prompts: Sequence[Prompt], seed: int) -> None:
        self.may_fail: Collection[Engine] = ()
        self.counts: Counter[str] = Counter()  # of the requests that were answered, aborted and failed
        self._outputs = outputs
        self._engines = engines
        self._prompts = prompts
        self._seed = seed
        self._done = threading.Event()

    @contextmanager
    def running(self) -> Iterator[None]:
        engines = [engine for engine in self._engines for _ in range(CLIENTS_PER_ENGINE)]
        with ThreadPoolExecutor(len(engines)) as pool:
            self._clients = [pool.submit(self._send, engine, random.Random(f"crowd-{self._seed}-{i}")) for i, engine in enumerate(engines)]
            try:
                yield
            finally:
                self._done.set()
                for client in self._clients:
                    client.result()
        outcomes = ", ".join(f"{count} {outcome}" for outcome, count in self.counts.items())
        print(f"    requests: {outcomes}, with {self.preemptions():.0f} preemptions", flush=True)

    def wait(self, outcome: str, count: int = 1) -> None:
        """Waits until this many more requests have had an outcome."""
        want = self.counts[outcome] + count
        wait_until(f"{count} requests are {outcome}", lambda: self._done.is_set() or self.counts[outcome] >= want, 600)
        expect("whether the clients have stopped", self._done.is_set(), False)

    def preemptions(self) -> float:
        return sum(metric_sum(engine.url, "vllm:num_preemptions_total") for engine in self._engines)

    def _send(self, engine: Engine, rng: random.Random) -> None:
        try:
            while not self._done.is_set():
                self.counts[self._request(engine, rng.choice(self._prompts), rng)] += 1
        finally:
            self._done.set()

    def _request(self, engine: Engine, prompt: Prompt, rng: random.Random) -> str:
        if rng.random() < 0.2:
            with open_request(engine, prompt.tokens):
                time.sleep(rng.uniform(0, 2))  # It may be waiting, loading or generating by then.
            return "aborted"
        try:
            self._outputs.check_while_busy(engine, prompt, shares_blocks=True)
        except ServerError:
            if engine not in self.may_fail:
                raise
            return "failed"
        return "answered"


@contextmanager
def open_request(engine: Engine, tokens: list[int], **fields: object) -> Iterator[http.client.HTTPConnection]:
    """Sends a request for a long output, and aborts it when the block ends."""
    body = {"prompt": tokens, "max_tokens": MAX_MODEL_TOKENS - len(tokens), "ignore_eos": True, "temperature": 0, "stream": True, **fields}
    with closing(http.client.HTTPConnection(engine.url.removeprefix("http://"), timeout=TIMEOUT_SECONDS)) as connection:
        connection.request("POST", "/v1/completions", json.dumps(body), {"Content-Type": "application/json"})
        yield connection


@contextmanager
def no_room_for(engine: Engine, prompt: Prompt) -> Iterator[None]:
    """Fills vLLM's memory with another request, so that one for this prompt has to wait."""
    with open_request(engine, list(VOCABULARY[:ENGINE_CACHE_TOKENS - len(prompt.tokens) + 1]), **DO_NOT_STORE) as connection:
        connection.getresponse().readline()
        yield


def wait_waiting(engine: Engine, count: int) -> None:
    wait_until(f"{count} requests wait on {engine.name}", lambda: metric_sum(engine.url, "vllm:num_requests_waiting") == count)


@contextmanager
def waiting_request(outputs: OutputChecker, engine: Engine, prompt: Prompt, may_fail: bool = False) -> Iterator[None]:
    """Keeps a request waiting for vLLM's memory until the block ends. LMCache has then already promised its chunks."""
    with ThreadPoolExecutor(1) as pool:
        with no_room_for(engine, prompt):
            request = pool.submit(outputs.check_while_busy, engine, prompt)
            wait_waiting(engine, 1)
            call(f"{engine.url}/pause?mode=keep&clear_cache=false", {})  # Otherwise, a slow command could outlast the blocker.
            try:
                yield
                expect("requests that are still waiting", metric_sum(engine.url, "vllm:num_requests_waiting"), 1)
            finally:
                call(f"{engine.url}/resume", {})
        with suppress(*([ServerError] if may_fail else [])):
            expect("whether the waiting request has hit LMCache", request.result() > 0, True)
