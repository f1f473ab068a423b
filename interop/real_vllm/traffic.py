"""Keeps in-process engines busy while a test runs commands, and checks every response."""

import json
import threading
import urllib.request
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from processes import wait_until
from real_vllm.client import TIMEOUT_SECONDS, call, metric_sum
from real_vllm.model import ENGINE_CACHE_TOKENS, MAX_MODEL_TOKENS, VOCABULARY
from real_vllm.outputs import DO_NOT_STORE, Engine, OutputChecker, Prompt, expect


@contextmanager
def requests(outputs: OutputChecker, clients: Sequence[tuple[Engine, Prompt]]) -> Iterator[None]:
    """Has each client repeat its prompt without a pause until the block ends."""
    done = threading.Event()

    def repeat(engine: Engine, prompt: Prompt) -> None:
        outputs.check_while_busy(engine, prompt)
        while not done.is_set():
            outputs.check_while_busy(engine, prompt)

    with ThreadPoolExecutor(len(clients)) as pool:
        futures = [pool.submit(repeat, *client) for client in clients]
        try:
            yield
        finally:
            done.set()
        for future in futures:
            future.result()


@contextmanager
def waiting_request(outputs: OutputChecker, engine: Engine, prompt: Prompt) -> Iterator[None]:
    """Keeps a request waiting for vLLM's memory until the block ends. LMCache has then already promised its chunks."""
    length = ENGINE_CACHE_TOKENS - len(prompt.tokens) + 1
    body = {"prompt": list(VOCABULARY[:length]), "max_tokens": MAX_MODEL_TOKENS - length, "ignore_eos": True, "temperature": 0,
            "stream": True, **DO_NOT_STORE}
    blocker = urllib.request.Request(f"{engine.url}/v1/completions", json.dumps(body).encode(), {"Content-Type": "application/json"})
    with ThreadPoolExecutor(1) as pool:
        with urllib.request.urlopen(blocker, timeout=TIMEOUT_SECONDS) as stream:  # Closing it aborts the request.
            stream.readline()
            request = pool.submit(outputs.check_while_busy, engine, prompt)
            wait_until(f"a request waits on {engine.name}", lambda: metric_sum(engine.url, "vllm:num_requests_waiting"))
            call(f"{engine.url}/pause?mode=keep&clear_cache=false", {})  # Otherwise, a slow command could outlast the blocker.
            try:
                yield
                expect("requests that are still waiting", metric_sum(engine.url, "vllm:num_requests_waiting"), 1)
            finally:
                call(f"{engine.url}/resume", {})
        request.result()
