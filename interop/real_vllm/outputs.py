"""Checks that a cached prompt produces the same output as its cold run, in which vLLM computed the whole prompt."""

from __future__ import annotations

import random
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from processes import GaveUp, wait_until
from real_vllm.client import call
from real_vllm.model import CHUNK_TOKENS, MAX_MODEL_TOKENS, VOCABULARY

# The largest accepted difference in a log probability. The first allows for rounding, and the second for lossy compression:
# for 80 prompts, CacheGen's rounding alone caused a median of 0.14, and at most 0.51.
TOLERANCE = 0.001
LOSSY_TOLERANCE = 0.6

PROMPT_CHUNKS = 2
HIT = PROMPT_CHUNKS * CHUNK_TOKENS  # the cached tokens of a complete hit
SUFFIX = [198, 504]  # Every prompt ends with these uncached tokens, so that only the cached ones distinguish the outputs.
OUTPUT_TOKENS = 3
REPORTED_CANDIDATES = 20
COMPARED_CANDIDATES = 5
CONCURRENCY = 3
DO_NOT_STORE = {"kv_transfer_params": {"lmcache.skip_save": True}}  # for in-process engines
OWN_BLOCKS = {"vllm_xargs": {"own_blocks": True}}  # bypasses vLLM's own cache

Output = list[dict[str, float]]  # the log probabilities of the likeliest candidates for each output token


class CheckFailed(Exception):
    """An engine or kvctrl has given a wrong result."""


def expect(what: str, got: object, want: object) -> None:
    if got != want:
        raise CheckFailed(f"{what}: got {got}, want {want}")


def eventually(what: str, get: Callable[[], object], want: object, seconds: float = 60) -> None:
    try:
        wait_until(what, lambda: get() == want, seconds)
    except GaveUp:
        expect(what, get(), want)


def must_fail(scenario: Callable[[], object], condition: str, want: str) -> None:
    """Shows that a scenario can detect a fault."""
    try:
        scenario()
    except (CheckFailed, GaveUp) as error:
        if want not in str(error):
            raise
        print(f"  {scenario.__name__} fails {condition}, as it should: {error}", flush=True)
    else:
        raise CheckFailed(f"{scenario.__name__} passes {condition}, want a failure with {want!r}")


@dataclass(frozen=True)
class Engine:
    name: str
    url: str
    rank: int | None = None  # selects a data-parallel rank


@dataclass
class Prompt:
    name: str
    tokens: list[int]
    cold_output: Output
    tolerance: float = TOLERANCE

    @property
    def hit(self) -> int:
        """The cached tokens of a complete hit."""
        return min(len(self.tokens) // CHUNK_TOKENS * CHUNK_TOKENS, len(self.tokens) - 1)

    @property
    def flag(self) -> str:
        """The prompt as an argument of kvctrld."""
        return "--tokens=" + ",".join(map(str, self.tokens))


def difference(got: Output, want: Output) -> float:
    """Returns the largest difference between the log probabilities of either output's likeliest candidates."""
    largest = 0.0
    for step in zip(got, want, strict=True):
        rankings = [sorted(candidates, key=candidates.__getitem__, reverse=True)[:COMPARED_CANDIDATES] for candidates in step]
        for token in rankings[0] + rankings[1]:
            # An unreported candidate is at most as likely as the last reported one.
            first, second = (candidates.get(token, min(candidates.values())) for candidates in step)
            largest = max(largest, abs(first - second))
        if rankings[0][0] != rankings[1][0]:
            break  # The outputs continue different texts, which a near tie can cause.
    return largest


class OutputChecker:
    """Sends prompts to engines. It first empties vLLM's own prefix cache, so that every hit comes from LMCache."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(f"outputs-{seed}")
        self._hit_differences: dict[float, list[float]] = {}  # by tolerance

    def check_sensitivity(self, engine: Engine) -> None:
        """Checks that the tolerances are tight enough to reveal a wrong chunk, or after compression a wrong prompt."""
        prompt = self.store(engine, "control")
        for what, chunks, tolerance in (("the first chunk", [0], TOLERANCE), ("the last chunk", [PROMPT_CHUNKS - 1], TOLERANCE),
                                        ("all chunks", range(PROMPT_CHUNKS), LOSSY_TOLERANCE)):
            tokens = prompt.tokens.copy()
            for chunk in chunks:
                tokens[chunk * CHUNK_TOKENS:(chunk + 1) * CHUNK_TOKENS] = self._random_chunk()
            [(_, output)] = self._complete(engine, [tokens])
            change = difference(output, prompt.cold_output)
            result = f"replacing {what} changes a log probability by {change:.2g}"
            if change <= tolerance:
                raise CheckFailed(f"{result}, want more than {tolerance}")
            print(f"  {result}", flush=True)

    def store(self, engine: Engine, name: str, chunks: int = PROMPT_CHUNKS) -> Prompt:
        """Runs a new prompt, which the engine then caches."""
        return self._store(engine, name, 1, chunks=chunks)[0]

    def with_shared_prefix(self, engine: Engine, count: int, chunks: int, suffix: Sequence[int] = SUFFIX) -> list[Prompt]:
        """Returns new prompts with the same first chunk, which are not cached yet."""
        prefix = self._random_chunk()
        return [self.cold(engine, f"shared-{number}", [*prefix, *self.random_tokens((chunks - 1) * CHUNK_TOKENS), *suffix])
                for number in range(count)]

    def cold(self, engine: Engine, name: str, tokens: list[int], output_tokens: int = OUTPUT_TOKENS) -> Prompt:
        """Runs a new prompt without caching it. MP servers ignore that request, and cache it for another tenant."""
        cached_tokens, output = request(engine, tokens, max_tokens=output_tokens, cache_salt=uuid.uuid4().hex, **DO_NOT_STORE)
        expect(f"cached tokens of a cold run on {engine.name}", cached_tokens, 0)
        return Prompt(name, tokens, output)

    def check_while_busy(self, engine: Engine, prompt: Prompt, shares_blocks: bool = False) -> int:
        """Checks a prompt's output, hit or miss, on an engine that other threads are using too, and returns its cached tokens.

        Such an engine cannot reset its own cache, so the request bypasses that. See inside/vllm_plugins/lmcache_probes.py.
        """
        return self.check_with_fields(engine, prompt, {} if shares_blocks else OWN_BLOCKS)

    def check_with_fields(self, engine: Engine, prompt: Prompt, fields: dict[str, Any]) -> int:
        cached_tokens, output = request(engine, prompt.tokens, **fields)
        self._compare(engine, prompt, cached_tokens, output)
        return cached_tokens

    def check_together(self, engine: Engine, *prompts: Prompt) -> None:
        """Sends prompts in one request, so that vLLM schedules them together and in this order."""
        reset_prefix_cache(engine)
        response = _post(engine, [prompt.tokens for prompt in prompts], max_tokens=len(prompts[0].cold_output))
        for prompt, choice in zip(prompts, response["choices"], strict=True):
            self._compare(engine, prompt, 0, choice["logprobs"]["top_logprobs"])

    def overwrite_blocks(self, engine: Engine) -> None:
        """Fills vLLM's own cache with other prompts. Otherwise, a load that is skipped could find the right values there."""
        reset_prefix_cache(engine)
        for length in MAX_MODEL_TOKENS - 1, 2 * CHUNK_TOKENS + 1:
            request(engine, self.random_tokens(length), max_tokens=1, **DO_NOT_STORE)

    def random_tokens(self, count: int) -> list[int]:
        return [token for _ in range(0, count, CHUNK_TOKENS) for token in self._random_chunk()][:count]

    def check(self, engine: Engine, *prompts: Prompt, cached: int | None = HIT) -> None:
        """Sends prompts concurrently, and checks their outputs. With cached=None, they may hit or miss."""
        for prompt, (cached_tokens, output) in zip(prompts, self._complete(engine, [prompt.tokens for prompt in prompts])):
            self._compare(engine, prompt, cached_tokens, output)
            if cached is not None:
                expect(f"cached tokens of the {prompt.name} prompt on {engine.name}", cached_tokens, cached)

    def turn_over(self, engine: Engine, chunks: int, watched: Sequence[Prompt] = ()) -> list[Prompt]:
        """Stores more than this many new chunks while it checks the watched prompts, and returns the last new prompts."""
        for _ in range(chunks // (CONCURRENCY * PROMPT_CHUNKS) + 1):
            prompts = self._store(engine, "filler", CONCURRENCY, watched)
        return prompts

    def summary(self) -> str:
        return "; ".join(f"{len(differences)} hits differed from their cold runs by at most {max(differences):.2g} (tolerance {tolerance})"
                         for tolerance, differences in self._hit_differences.items())

    def _store(self, engine: Engine, name: str, count: int, watched: Sequence[Prompt] = (), chunks: int = PROMPT_CHUNKS) -> list[Prompt]:
        new = [self._random_prompt(chunks) for _ in range(count)]
        results = self._complete(engine, new + [prompt.tokens for prompt in watched])
        for prompt, (cached_tokens, output) in zip(watched, results[count:]):
            self._compare(engine, prompt, cached_tokens, output)
        expect(f"cached tokens of new prompts on {engine.name}", sum(cached for cached, _ in results[:count]), 0)
        return [Prompt(name, tokens, output) for tokens, (_, output) in zip(new, results)]

    def _compare(self, engine: Engine, prompt: Prompt, cached_tokens: int, output: Output) -> None:
        change = difference(output, prompt.cold_output)
        if change > prompt.tolerance:
            raise CheckFailed(f"wrong output for the {prompt.name} prompt on {engine.name}, with {cached_tokens} cached tokens: "
                              f"a log probability differs from the cold run by {change:.2g}, want at most {prompt.tolerance}")
        if cached_tokens:
            self._hit_differences.setdefault(prompt.tolerance, []).append(change)

    def _random_prompt(self, chunks: int) -> list[int]:
        return self.random_tokens(chunks * CHUNK_TOKENS) + SUFFIX

    def _random_chunk(self) -> list[int]:
        # Each chunk repeats a few tokens. With many different ones, attention would average all chunks to similar values.
        return self._rng.choices(self._rng.sample(VOCABULARY, 3), k=CHUNK_TOKENS)

    @staticmethod
    def _complete(engine: Engine, prompts: list[list[int]]) -> list[tuple[int, Output]]:
        """Returns the cached tokens and the output of each prompt."""
        reset_prefix_cache(engine)
        with ThreadPoolExecutor(CONCURRENCY) as pool:
            return list(pool.map(lambda tokens: request(engine, tokens), prompts))


def reset_prefix_cache(engine: Engine) -> None:
    wait_until(f"{engine.name} resets its prefix cache", lambda: call(f"{engine.url}/reset_prefix_cache", {})["success"])


def _post(engine: Engine, prompt: list[int] | list[list[int]] | None, **fields: Any) -> Any:
    return call(f"{engine.url}/v1/completions", {
        "prompt": prompt, "max_tokens": OUTPUT_TOKENS, "ignore_eos": True, "temperature": 0,
        "logprobs": REPORTED_CANDIDATES, "return_tokens_as_token_ids": True, **fields},
        {} if engine.rank is None else {"X-data-parallel-rank": str(engine.rank)})


def request(engine: Engine, tokens: list[int] | None, **fields: Any) -> tuple[int, Output]:
    response = _post(engine, tokens, **fields)
    return response["usage"]["prompt_tokens_details"]["cached_tokens"], response["choices"][0]["logprobs"]["top_logprobs"]


def chat_output(response: Any) -> Output:
    steps = response["choices"][0]["logprobs"]["content"]
    return [{candidate["token"]: candidate["logprob"] for candidate in step["top_logprobs"]} for step in steps]
