"""Tests how the wrapper tokenizes prompts, and what it remembers of them."""

from __future__ import annotations

import asyncio
import json
import random
import unittest
from types import SimpleNamespace
from typing import Any

from kvctrl._routing.history import GENERATION_BLOCKS, HALF_LIFE, History
from kvctrl._routing.prompt import BLOCK_BYTES, MAX_BLOCKS, Prompt
from kvctrl._routing.scope import Scope
from router_rig import CHAT, CHATS, RouterTest, chat, hit

SQL_TAG = "f1e373e435c011e6d47be051d306fe17"  # of the adapter sql at /adapters/sql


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
                added = {} if "prompt" in prompt else {"mm_payload": "none"}  # The response then omits the tensors of images.
                self.assertEqual(self.asked(), [(f"{api}/render", body | prompt | added)])
                self.assertEqual(self.tokenized[0].headers["authorization"], "Bearer key")
                self.assertEqual([query["token_ids"] for query in self.queries], [list(range(self.prompt_tokens))])

    async def test_engine_without_render_tokenizes_completions_and_chats(self) -> None:
        options = CHAT | {"tools": [{"type": "function"}], "chat_template_kwargs": {"x": 1}, "add_generation_prompt": False}
        cases: list[tuple[str, Any, Any]] = [  # the API, the request, and the body that /tokenize gets, if it is called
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
        cases: list[tuple[Any, Any]] = [  # the fields of the request, and the fields that they change in the query
            ({"prompt": [[7, 8, 9], [1]]}, {}),
            ({"cache_salt": "tenant"}, {"cache_salt": "tenant"}),
            ({"model": "sql"}, {"lora_name": "sql", "tags": {"lora": SQL_TAG}}),
            ({"kv_transfer_params": {"lmcache.tag.lora": SQL_TAG, "lmcache.tag.shard": 7}}, {"tags": {"shard": "7"}}),
            ({"kv_transfer_params": {"lmcache.tag.team": "x", "lmcache.ttl": 1}}, {"tags": {"team": "x"}}),
            ({"truncate_prompt_tokens": 2}, {"token_ids": [0, 1]}),  # as the engine renders it
        ]
        for body, want in cases:
            with self.subTest(body=body):
                self.queries.clear()
                await self.route({"prompt": [7, 8, 9]} | body, path="/v1/completions")
                self.assertEqual(self.queries[0], {"model_name": "llama", "token_ids": [7, 8, 9]} | want)


class ScopeTest(RouterTest):
    async def test_only_mp_servers_may_have_ignored_the_tags(self) -> None:
        for has_mp_servers, want in (True, "c"), (False, "a"):
            self.reset()
            self.has_mp_servers, self.found = has_mp_servers, {"c": hit(4096)}
            self.assertEqual(await self.route(CHAT | {"kv_transfer_params": {"lmcache.tag.team": "x"}}), want)

    async def test_adapter_is_known_by_its_name_and_path(self) -> None:
        self.found, self.found_tags = {"c": hit(4096)}, {"lora": SQL_TAG}
        self.assertEqual(await asyncio.gather(*(self.route(chat(1) | {"model": "sql"}) for _ in range(2))), ["c", "c"])
        self.adapters["sql"] = "/adapters/sql-2"
        for _ in range(2):
            await asyncio.sleep(10)
            await self.route({"model": "sql"} | CHAT)
        self.assertNotEqual(await self.route(chat(1) | {"model": "sql"}), "c", "neither the index nor history has the new adapter's prompt")

    async def test_adapter_is_remembered_while_the_engines_do_not_list_it(self) -> None:
        for _ in range(3):
            await self.route({"model": "sql"} | CHAT)
            self.adapters = {}
            await asyncio.sleep(10)
        self.assertEqual([query["tags"] for query in self.queries], [{"lora": SQL_TAG}] * 3)

    async def test_request_that_is_not_cached_is_not_looked_up(self) -> None:
        self.has_plugin = True
        values: list[Any] = [None, True, 1.5, [], {}]
        bodies: list[Any] = [CHAT | {"kv_transfer_params": {"lmcache.tag.team": value}} for value in values]
        bodies += [{"prompt": "x", "prompt_embeds": "AAAA"}, {"messages": [{"role": "user", "content": [{"type": "prompt_embeds", "data": "A"}]}]}]
        for body in bodies:
            await self.route(body)
        self.assertEqual((self.tokenized, self.router.counts.lookups["skipped"]), ([], len(bodies)))


class MediaTest(RouterTest):
    async def test_no_engine_processes_media_for_a_lookup(self) -> None:
        """Each random request has some text parts "before", then media, then the text "after". Only "before" may be tokenized."""
        source = {"type": "image", "source": {"type": "base64", "data": "MEDIA"}}
        parts: dict[str, list[Any]] = {
            CHATS: [{"type": name, name: {"url": "MEDIA"}} for name in ("image_url", "video_url", "audio_url", "input_audio", "image_embeds")],
            "/v1/responses": [{"type": "input_image", "image_url": "MEDIA"}, {"type": "input_file", "file_data": "MEDIA"}],
            "/v1/messages": [source, {"type": "tool_result", "content": [source]}],
        }
        parts[CHATS].append({"image_url": "MEDIA"})
        rng = random.Random(1)
        for _ in range(100):
            api, self.render_status = rng.choice(list(parts)), rng.choice([200, 200, 404])
            contents: list[list[Any]] = [[{"type": "text", "text": "before"}] * rng.randrange(3) for _ in range(rng.randint(1, 3))]
            before = sum(map(len, contents))
            contents[-1] += [rng.choice(parts[api]), {"type": "text", "text": "after"}]
            contents += [[rng.choice(parts[api])]] * rng.randrange(2)
            items: list[Any] = [{"role": "user", "content": content} for content in contents]
            if api == "/v1/responses" and rng.random() < 0.5:
                items.insert(0, {"type": "function_call_output", "output": [parts[api][0]]})
                before = 0
            self.tokenized.clear()
            await self.route({"input" if api == "/v1/responses" else "messages": items}, path=api)
            self.assertTrue(self.tokenized, items)
            for sent in self.tokenized:
                self.assertEqual(sent.content.count(b"before"), before, items)
                self.assertNotIn(b"MEDIA", sent.content, items)
                self.assertNotIn(b"after", sent.content, items)

    async def test_arguments_of_a_tool_are_not_media(self) -> None:
        body = {"messages": [{"role": "assistant", "content": [{"type": "tool_use", "input": {"image_url": "x", "type": "image"}}]}]}
        await self.route(body, path="/v1/messages")
        self.assertEqual(json.loads(self.tokenized[0].content)["messages"], body["messages"])


def describe(body: dict[str, Any]) -> Prompt:
    return Prompt.of(body, Scope())


def text(name: str) -> str:
    """Returns a text of three blocks, which repeats the first letter of name."""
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
                first, second = map(describe, bodies)
                self.assertGreaterEqual(len(first.blocks), 6)
                self.assertEqual((second.blocks[:len(first.blocks)], second.previous_key), (first.blocks, first.key))

    def test_completions_share_their_prefix(self) -> None:
        for short, long in (text("a"), [text("a") + text("b"), "other"]), (list(range(768)), list(range(1536))):
            first, second = describe({"prompt": short}), describe({"prompt": long})
            self.assertEqual((len(first.blocks), first.blocks, second.previous_key), (3, second.blocks[:3], None))

    def test_image_counts_little_and_tells_prompts_apart(self) -> None:
        first, second = (describe({"messages": [{"content": [{"image_url": {"url": name * 10**6}}, {"text": text("t")}]}]}) for name in "ab")
        self.assertEqual(len(first.blocks), 3)
        self.assertFalse(set(first.blocks) & set(second.blocks))

    def test_huge_prompt_has_a_bounded_number_of_blocks(self) -> None:
        self.assertEqual(len(describe({"prompt": "x" * BLOCK_BYTES * (MAX_BLOCKS + 9)}).blocks), MAX_BLOCKS)


class HistoryTest(unittest.TestCase):
    def test_counts_each_block_by_its_own_age(self) -> None:
        """Compares History with a simple model while random prompts are sent, and then accepted or rejected."""
        rng, history = random.Random(1), History()
        accepted: dict[int, int] = {}  # when each block was last accepted
        waiting: list[list[int]] = []  # the blocks of each prompt that has no outcome yet
        for now in range(0, 30_000, 30):
            path = rng.choices("ab", k=rng.randrange(12))  # With two letters, many prompts share a prefix.
            blocks = [hash(tuple(path[:i + 1])) for i in range(len(path))]
            start = rng.randrange(4)
            times = accepted | {block: now for prompt in waiting for block in prompt}
            self.assertEqual(history.known(blocks), sum(block in times for block in blocks))
            want = sum(HALF_LIFE / (HALF_LIFE + now - times[block]) for block in blocks[start:] if block in times)
            self.assertAlmostEqual(history.likely(blocks, start, now), want)
            history.expect(blocks)
            waiting.append(blocks)
            while waiting and rng.random() < 0.6:
                ended = waiting.pop(rng.randrange(len(waiting)))
                history.withdraw(ended)
                if rng.random() < 0.5:
                    history.add(ended, now)
                    accepted.update(dict.fromkeys(ended, now))

    def test_keeps_only_recent_and_active_conversations(self) -> None:
        history, active = History(), [-1, -2, -3]
        conversations = [range(start, start + 8) for start in range(0, 10 * GENERATION_BLOCKS, 8)]
        for number, blocks in enumerate(conversations):
            history.add(active if number % 500 == 0 else list(blocks), 0)
        recalled = [history.known(list(blocks)) for blocks in conversations]
        self.assertTrue(GENERATION_BLOCKS <= sum(recalled) <= 2 * (GENERATION_BLOCKS + 8), sum(recalled))
        self.assertEqual((recalled[-1], history.known(active)), (8, 3))
