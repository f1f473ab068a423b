import asyncio
import contextlib
import json
import os
import tempfile
import unittest

from stack_fleet import GPU_TOKENS, LOAD_SPEED, PREFILL_SPEED, TOKENIZE_SPEED, Engine, Request, VirtualLoop, read_conversations

CHUNK = 1000


def request(first_chunk: int, tokens: int) -> Request:
    return Request(0, 0, tokens, CHUNK, list(range(first_chunk, first_chunk + tokens // CHUNK)), 0)


class EngineTest(unittest.TestCase):
    def test_prompt_comes_from_the_gpu_or_the_cpu_or_is_computed(self) -> None:
        tokens = 100_000

        async def repeat(cpu_gib: int, tokens_between: int) -> tuple[int, float]:
            engine, now = Engine(0, cpu_gib), asyncio.get_running_loop().time
            await engine.prefill(request(0, tokens))
            await engine.prefill(request(10**6, tokens_between))
            began = now()
            return await engine.prefill(request(0, tokens)), now() - began - tokens / TOKENIZE_SPEED

        for cpu_gib, between, want_cached, want_seconds in (
            (5, CHUNK, tokens, 0),
            (160, GPU_TOKENS, tokens, tokens / LOAD_SPEED),
            (5, GPU_TOKENS - 60_000, 60_000, 40_000 / PREFILL_SPEED),
            (5, GPU_TOKENS, 0, tokens / PREFILL_SPEED),
        ):
            with self.subTest(cpu_gib=cpu_gib, between=between), contextlib.closing(VirtualLoop()) as loop:
                cached, seconds = loop.run_until_complete(repeat(cpu_gib, between))
                self.assertEqual(cached, want_cached)
                self.assertAlmostEqual(seconds, want_seconds, places=3)


class WorkloadTest(unittest.TestCase):
    def test_reply_follows_the_request_that_a_turn_continues(self) -> None:
        turns = [(1, [1, 2, -1]), (2, [1, 2, 7, -2]), (1, [1, 2, 3, 4, -3]), (1, [1, 5, 6, -4])]
        with tempfile.TemporaryDirectory() as directory:
            with open(path := os.path.join(directory, "workload"), "w") as file:
                for session, ids in turns:
                    print(json.dumps({"timestamp": 0, "session_id": session, "input_length": len(ids) * CHUNK - 1, "hash_ids": ids}), file=file)
            first, second = read_conversations(path, CHUNK)
        self.assertEqual([[turn.earlier_chunks for turn in turns] for turns in (first, second)], [[0, 2, 3], [0]])
        opening, follow_up = (turn.body()["messages"] for turn in first[:2])
        self.assertTrue(opening[0]["content"].startswith(follow_up[0]["content"]))
        self.assertEqual(sum(len(message["content"]) for message in follow_up), 4 * first[1].length)
