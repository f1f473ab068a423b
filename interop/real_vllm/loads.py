"""Checks that in-process engines load what they have promised, or fail the request and keep nothing that it computed."""

from collections.abc import Callable

from processes import wait_until
from real_vllm import traffic
from real_vllm.client import ServerError, metric_sum
from real_vllm.in_process_fixture import DISK, InProcessFixture
from real_vllm.in_process_recipe import CPU_CACHE_CHUNKS
from real_vllm.model import BLOCK_TOKENS, ENGINE_CACHE_TOKENS
from real_vllm.outputs import HIT, PROMPT_CHUNKS, SUFFIX, CheckFailed, OutputChecker, Prompt, expect, must_fail

LONG_CHUNKS = 4  # in a prompt that has to wait. A shorter one would need a blocker above the model's length.


class LoadTest:
    def __init__(self, fixture: InProcessFixture, outputs: OutputChecker) -> None:
        self._fixture = fixture
        self._outputs = outputs
        self._engine = fixture.b
        self._probes = fixture.probes[fixture.b]

    def show_that_repairs_are_needed(self) -> None:
        """This damages the engine's cache."""
        self.without("start_load_kv", self.one_token_left, "wrong output")
        # If LMCache skips a load, the remaining check in start_load_kv fails the request.
        self.without("with_attention_metadata", self.one_token_left, "returned 500")
        self.without("from_new_request", self.preemption_with_cached_output, "returned 500")
        self.without("batched_put", self.failed_load, "wrong output")
        self.without("handle_invalid_blocks", self.abort_during_failed_load, "wrong output")
        if self._fixture.lmcache_version < (0, 6):  # Since then, LMCache releases the hit of an aborted request itself.
            self.without("get_finished", self.abort_while_waiting, "in the memory of")

    def without(self, repair: str, scenario: Callable[[], None], want: str) -> None:
        with self._probes.enabled(f"without-{repair}"):
            must_fail(scenario, f"without the repair {repair}", want)

    def one_token_left(self) -> None:
        """With one token to compute, a GPU replays a full CUDA graph."""
        for length in HIT, HIT + 1:
            prompt = self._cache(self._outputs.cold(self._engine, "fully cached", self._outputs.random_tokens(length)))
            self._outputs.overwrite_blocks(self._engine)
            self._outputs.check(self._engine, prompt, cached=length - 1)

    def preemption_with_cached_output(self) -> None:
        """A chat's next turn has cached a chunk that ends in a prompt's output, and that prompt is then regenerated."""
        engine = self._engine
        output_tokens = BLOCK_TOKENS + 12
        prompt = self._outputs.cold(engine, "preempted", self._outputs.random_tokens(HIT - 2), output_tokens)
        output = [int(max(step, key=step.__getitem__).removeprefix("token_id:")) for step in prompt.cold_output]
        # It leaves exactly the blocks for the prompt and the start of its output, and later takes the last two of them.
        length = ENGINE_CACHE_TOKENS - HIT - 2 * BLOCK_TOKENS - 8
        rival = self._outputs.cold(engine, "preempting", self._outputs.random_tokens(length), output_tokens)
        self._cache(self._outputs.cold(engine, "next turn", prompt.tokens + output))
        before = metric_sum(engine.url, "vllm:num_preemptions_total")
        self._outputs.check_together(engine, rival, prompt)
        expect("whether a request was preempted", metric_sum(engine.url, "vllm:num_preemptions_total") > before, True)

    def failed_load(self) -> None:
        """The second request shares the blocks that the first one fails to load."""
        self._fail_loads("fail-loads")

    def failed_load_on_one_rank(self) -> None:
        """The other rank computes its later layers from the wrong results."""
        self._fail_loads("fail-loads-1")

    def abort_during_failed_load(self) -> None:
        """The request has gone when the scheduler learns of the failure."""
        prompt = self._cache(self._outputs.store(self._engine, "aborted"))
        self._outputs.overwrite_blocks(self._engine)
        with self._probes.enabled("fail-loads"), self._probes.enabled("await-abort"):
            with traffic.open_request(self._engine, prompt.tokens):
                wait_until("the load fails", lambda: self._probes.has("load-failed"))
            wait_until("the scheduler has the abort", lambda: not self._probes.has("await-abort"))
        self._outputs.cold(self._engine, "unrelated", SUFFIX)  # Its response shows that the failed step has ended.
        self._outputs.check_while_busy(self._engine, prompt, shares_blocks=True)

    def abort_while_waiting(self) -> None:
        prompt = self._cache(self._outputs.store(self._engine, "abandoned", LONG_CHUNKS))
        self._outputs.overwrite_blocks(self._engine)
        with traffic.no_room_for(self._engine, prompt):
            with traffic.open_request(self._engine, prompt.tokens):
                traffic.wait_waiting(self._engine, 1)
            traffic.wait_waiting(self._engine, 0)
        self._outputs.cold(self._engine, "unrelated", SUFFIX)
        self._fixture.kvctrld("clear", self._engine.name)
        self._fixture.wait_in_memory(self._engine, prompt, 0, seconds=20)

    def full_sync_with_waiting_request(self) -> None:
        engine = self._fixture.a
        prompt = self._outputs.store(engine, "waiting", LONG_CHUNKS)
        self._outputs.turn_over(engine, CPU_CACHE_CHUNKS)
        self._fixture.wait_lookup(prompt, {engine: DISK})
        with traffic.waiting_request(self._outputs, engine, prompt):
            self._fixture.start_full_sync(engine)
        self._fixture.wait_full_sync(engine)

    def speculative_decoding(self) -> None:
        engine = self._fixture.add_engine("vllm-c", "--speculative-config", '{"method": "ngram", "num_speculative_tokens": 2}')
        self._outputs.check(engine, self._outputs.store(engine, "speculated"))

    def _fail_loads(self, switch: str) -> None:
        cached, *prompts = self._outputs.with_shared_prefix(self._engine, 3, PROMPT_CHUNKS)
        self._cache(cached)
        self._outputs.overwrite_blocks(self._engine)
        with self._probes.enabled(switch):
            try:
                self._outputs.check_together(self._engine, *prompts)
            except ServerError:
                self._outputs.cold(self._engine, "unrelated", SUFFIX)  # Its response shows that both have ended.
            else:
                raise CheckFailed("a request succeeded although its load failed")
        for prompt in reversed(prompts):
            self._outputs.check(self._engine, self._cache(prompt))

    def _cache(self, prompt: Prompt) -> Prompt:
        return self._fixture.cache(self._outputs, self._engine, prompt)
