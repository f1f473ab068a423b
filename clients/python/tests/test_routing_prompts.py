"""Tests how the wrapper tokenizes prompts, and what it remembers of them."""

from __future__ import annotations

import asyncio
import json
import random
import unittest
from types import SimpleNamespace
from typing import Any

from kvctrl._routing.history import GENERATION_BLOCKS, History
from kvctrl._routing.prompt import BLOCK_BYTES, MAX_BLOCKS, Prompt
from router_rig import CHAT, CHATS, RouterTest, hit


class TokenizerTest(RouterTest):
    def asked(self) -> list[tuple[str, Any]]:
        return [(request.url.path, json.loads(request.content)) for request in self.tokenized]

    async def test_engine_renders_the_unchanged_request(self) -> None:
        body = {"model": "llama", "stream": True, "a field of a later vLLM": 1}
        prompts: dict[str, Any] = {"/v1/completions": {"prompt": ["one", "two"]}, CHATS: CHAT, "/v1/responses": {"input": "x"}, "/v1/messages": CHAT}
        for api, prompt in prompts.items():
            with self.subTest(api):
                self.reset()
                await self.route(body | prompt, path="/root" + api)
                self.assertEqual(self.asked(), [(f"{api}/render", body | prompt | ({} if "prompt" in prompt else {"mm_payload": "none"}))])
                self.assertEqual(self.tokenized[0].headers["authorization"], "Bearer key")
                self.assertEqual([query["token_ids"] for query in self.queries], [list(range(self.prompt_tokens))])

    async def test_engine_without_render_tokenizes_completions_and_chats(self) -> None:
        options = CHAT | {"tools": [{"type": "function"}], "chat_template_kwargs": {"x": 1}, "add_generation_prompt": False}
        cases: list[tuple[str, Any, Any]] = [
            (CHATS, options | {"stream": True, "cache_salt": "s"}, options),
            ("/v1/completions", {"prompt": ["one", "two"], "add_special_tokens": False}, {"prompt": "one", "add_special_tokens": False}),
            ("/v1/messages", CHAT, None),
        ]
        for api, body, want in cases:
            with self.subTest(api):
                self.reset()
                self.render_status = 403
                await self.route(body, path=api)
                self.assertEqual(self.asked()[1:], [("/tokenize", want | {"model": "llama"})] if want else [])
                self.assertEqual([query["token_ids"] for query in self.queries], [list(range(self.prompt_tokens))] if want else [])

    async def test_render_is_tried_again_after_a_while(self) -> None:
        self.render_status, self.endpoints = 404, self.endpoints[:1]
        for pause in 0, 1, 60:
            await asyncio.sleep(pause)
            await self.route()
        self.assertEqual([path for path, _ in self.asked()], [f"{CHATS}/render", "/tokenize", "/tokenize", f"{CHATS}/render", "/tokenize"])

    async def test_query(self) -> None:
        self.prompt_tokens = 2
        self.endpoints[0].model_info = {"sql": SimpleNamespace(parent="llama")}
        cases: list[tuple[Any, Any]] = [
            ({"prompt": [[7, 8, 9], [1]]}, {}),
            ({"cache_salt": "tenant"}, {"cache_salt": "tenant"}),
            ({"model": "sql"}, {"lora_name": "sql"}),
            ({"kv_transfer_params": {"lmcache.tag.team": "x", "lmcache.ttl": 1}}, {"tags": {"team": "x"}}),
            ({"truncate_prompt_tokens": 2}, {"token_ids": [0, 1]}),  # as the engine renders it
        ]
        for body, want in cases:
            with self.subTest(body=body):
                self.queries.clear()
                await self.route({"prompt": [7, 8, 9]} | body, path="/v1/completions")
                self.assertEqual(self.queries[0], {"model_name": "llama", "token_ids": [7, 8, 9]} | want)

    async def test_tagged_request_finds_a_server_that_ignores_tags(self) -> None:
        self.found = {"c": hit(4096)}
        self.assertEqual(await self.route(CHAT | {"kv_transfer_params": {"lmcache.tag.team": "x"}}), "c")


def text(name: str) -> str:
    return name[0] * 3 * BLOCK_BYTES


class PromptTest(unittest.TestCase):
    def test_follow_up_begins_with_its_previous_turn(self) -> None:
        def anthropic(turn: int, messages: list[Any]) -> dict[str, Any]:
            marked = messages[:-1] + [{"role": "user", "content": [{"cache_control": {"type": "ephemeral"}, "text": messages[-1]["content"]}]}]
            return {"system": [{"text": f"x-anthropic-billing-header: cch={turn}"}, {"text": text("system")}], "messages": marked}

        user, tools = {"role": "user", "content": text("user")}, {"tools": [{"description": text("tool")}]}
        reply = {"role": "assistant", "content": text("answer")}
        call = [{"type": "reasoning", "summary": [text("r")]}, {"type": "function_call", "arguments": text("call")}]
        output = {"type": "function_call_output", "output": text("output")}
        cases: dict[str, Any] = {
            "chats": (tools | {"messages": [user, reply, user]}, tools | {"messages": [user, reply, user, reply, user]}),
            "messages": (anthropic(1, [user]), anthropic(2, [user, reply, user])),
            "responses": ({"instructions": text("i"), "input": text("user")}, {"instructions": text("i"), "input": [user, *call, output]}),
        }
        for api, bodies in cases.items():
            with self.subTest(api):
                first, second = map(Prompt.of, bodies)
                self.assertGreaterEqual(len(first.blocks), 6)
                self.assertEqual(second.blocks[:second.previous_turn], first.blocks)

    def test_completions_share_their_prefix(self) -> None:
        for short, long in (text("a"), [text("a") + text("b"), "other"]), (list(range(768)), list(range(1536))):
            first, second = Prompt.of({"prompt": short}), Prompt.of({"prompt": long})
            self.assertEqual((len(first.blocks), first.blocks, second.previous_turn), (3, second.blocks[:3], 0))

    def test_image_counts_little_and_tells_prompts_apart(self) -> None:
        first, second = (Prompt.of({"messages": [{"content": [{"image_url": {"url": name * 10**6}}, {"text": text("t")}]}]}) for name in "ab")
        self.assertEqual(len(first.blocks), 3)
        self.assertFalse(set(first.blocks) & set(second.blocks))

    def test_huge_prompt_has_a_bounded_number_of_blocks(self) -> None:
        self.assertEqual(len(Prompt.of({"prompt": "x" * BLOCK_BYTES * (MAX_BLOCKS + 9)}).blocks), MAX_BLOCKS)


class HistoryTest(unittest.TestCase):
    def test_recalls_the_longest_prefix_with_its_age(self) -> None:
        rng, history = random.Random(1), History()
        sent: dict[int, int] = {}
        for now in range(300):
            path = rng.choices("ab", k=rng.randrange(12))
            blocks = [hash(tuple(path[:i + 1])) for i in range(len(path))]
            known = [block for block in blocks if block in sent]
            self.assertEqual(history.recall(blocks, now), (len(known), now - sent[known[-1]] if known else 0))
            history.add(blocks, now)
            sent.update(dict.fromkeys(blocks, now))

    def test_keeps_only_recent_and_active_conversations(self) -> None:
        history, active = History(), [-1, -2, -3]
        conversations = [range(start, start + 8) for start in range(0, 10 * GENERATION_BLOCKS, 8)]
        for number, blocks in enumerate(conversations):
            history.add(active if number % 500 == 0 else list(blocks), 0)
        recalled = [history.recall(list(blocks), 0).blocks for blocks in conversations]
        self.assertTrue(GENERATION_BLOCKS <= sum(recalled) <= 2 * (GENERATION_BLOCKS + 8), sum(recalled))
        self.assertEqual((recalled[-1], history.recall(active, 0).blocks), (8, 3))
