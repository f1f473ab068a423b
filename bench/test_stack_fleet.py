"""Tests the simulated engines and the workloads of the production-stack benchmark."""

import asyncio
import json
import os
import tempfile
import unittest

from stack_fleet import GPU_TOKENS, LOAD_SPEED, MAX_STREAMS, PREFILL_SPEED, TOKENIZE_SPEED, Engine, State
from stack_traffic import APIS, BYTES_PER_TOKEN, Request, assistant, read_conversations
from virtual_loop import VirtualLoop

CHUNK = 1000


def request(first_chunk: int, tokens: int) -> Request:
    """Returns a request whose chunks have consecutive numbers."""
    chunks = list(range(first_chunk, first_chunk + tokens // CHUNK))
    return Request(arrival=0, session=0, length=tokens, chunk_tokens=CHUNK, chunks=chunks)


class EngineTest(unittest.TestCase):
    def test_prompt_comes_from_the_gpu_or_the_cpu_or_is_computed(self) -> None:
        tokens = 100_000

        async def repeat(cpu_gib: int, tokens_between: int) -> tuple[int, float]:
            """Sends a prompt, another one, and the first again.

            Returns the last request's cached tokens, and its time without tokenizing.
            """
            loop = asyncio.get_running_loop()
            engine = Engine(0, cpu_gib)
            await engine.prefill(request(0, tokens))
            await engine.prefill(request(10**6, tokens_between))
            began = loop.time()
            cached = await engine.prefill(request(0, tokens))
            return cached, loop.time() - began - tokens / TOKENIZE_SPEED

        for cpu_gib, between, want_cached, want_seconds in (
            (5, CHUNK, tokens, 0),  # The prompt is still on the GPU.
            (160, GPU_TOKENS, tokens, tokens / LOAD_SPEED),  # The GPU has evicted it, but the large CPU cache has not.
            (5, GPU_TOKENS - 60_000, 60_000, 40_000 / PREFILL_SPEED),  # The GPU had room for its first 60,000 tokens.
            (5, GPU_TOKENS, 0, tokens / PREFILL_SPEED),  # Both caches have evicted it.
        ):
            with self.subTest(cpu_gib=cpu_gib, between=between):
                cached, seconds = VirtualLoop().run(repeat(cpu_gib, between))
                self.assertEqual(cached, want_cached)
                self.assertAlmostEqual(seconds, want_seconds, places=3)

    def test_streams_slow_the_prefill(self) -> None:
        tokens = PREFILL_SPEED  # An idle engine prefills them in one second.

        async def prefill_beside(streams: int) -> float:
            """Returns the time of a prefill, without tokenizing."""
            engine = Engine(0, cpu_gib=5)
            decoding = asyncio.gather(*(engine.decode(request(0, CHUNK)) for _ in range(streams)))
            await engine.prefill(request(0, tokens))
            seconds = asyncio.get_running_loop().time() - tokens / TOKENIZE_SPEED
            await decoding
            return seconds

        for streams, want in (0, 1), (MAX_STREAMS // 2, 2):
            self.assertAlmostEqual(VirtualLoop().run(prefill_beside(streams)), want, places=3)

    def test_hung_engine_holds_its_requests_until_it_exits(self) -> None:
        async def hang() -> None:
            loop = asyncio.get_running_loop()
            engine = Engine(0, cpu_gib=5)
            await engine.prefill(request(0, CHUNK))
            engine.enter(State.HUNG)
            loop.call_at(100, engine.enter, State.DOWN)
            prefills = [engine.prefill(request(0, CHUNK)) for _ in range(2)]
            results = await asyncio.gather(*prefills, return_exceptions=True)
            self.assertEqual([type(result) for result in results], [ConnectionResetError] * 2)
            self.assertEqual(round(loop.time()), 100)

            engine.enter(State.SERVING)
            cached = await engine.prefill(request(0, CHUNK))
            self.assertEqual(cached, 0)

        VirtualLoop().run(hang())


class WorkloadTest(unittest.TestCase):
    def test_reply_follows_the_request_that_a_turn_continues(self) -> None:
        # Each turn is a session and the numbers of its chunks. The last chunk lacks one token.
        turns = [
            (1, [1, 2, -1]),
            (2, [1, 2, 7, -2]),  # begins like the first turn, but in another session
            (1, [1, 2, 3, 4, -3]),  # continues the first turn
            (1, [1, 5, 6, -4]),  # rewrites the conversation
        ]
        with tempfile.TemporaryDirectory() as directory:
            path = os.path.join(directory, "workload")
            with open(path, "w") as file:
                for session, ids in turns:
                    row = {"timestamp": 0, "session_id": session, "input_length": len(ids) * CHUNK - 1, "hash_ids": ids}
                    print(json.dumps(row), file=file)
            first, second = read_conversations(path, CHUNK)

        # The continuation's reply begins where the first turn ended, and the rewrite's after its last full chunk.
        self.assertEqual([turn.reply_at for turn in first], [0, 3 * CHUNK - 1, 3 * CHUNK])
        self.assertEqual([turn.reply_at for turn in second], [0])

        opening = first[0].body()["messages"]
        follow_up = first[1].body()["messages"]
        self.assertEqual(opening, follow_up[:-1])
        text_bytes = sum(len(message["content"]) for message in follow_up)
        self.assertEqual(text_bytes, BYTES_PER_TOKEN * first[1].length)

    def test_assistants_conversations_share_only_the_system_prompt(self) -> None:
        conversations = list(assistant(seed=1, seconds=20))
        self.assertEqual({turns[0].api for turns in conversations}, set(APIS))
        first, second = (turns[-1] for turns in conversations[:2])
        shared_chunks = set(first.chunks) & set(second.chunks)
        self.assertEqual(len(shared_chunks) * first.chunk_tokens, first.system_tokens)
        for turns in conversations:
            self.assertEqual(turns[-1].chunks[:len(turns[0].chunks)], turns[0].chunks)
