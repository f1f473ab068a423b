"""Tests how the router wrapper tokenizes prompts, and what it remembers of them.

The expected values follow from the defaults of router_rig.RouterTest:

- There are three idle engines, a, b and c. A new router chooses a if all of them cost the same.
- A request names the model "llama" and has the API key "key". The engines also serve the LoRA adapter "sql".
- The engines tokenize every prompt as 0, 1, ..., self.prompt_tokens - 1.
- self.tokenized records the router's requests for tokens, and self.queries records its lookups in kvctrl.
"""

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

COMPLETIONS = "/v1/completions"
RESPONSES = "/v1/responses"
MESSAGES = "/v1/messages"

SQL_TAG = "f1e373e435c011e6d47be051d306fe17"  # the tag of the adapter "sql" at the path /adapters/sql


class TokenizerTest(RouterTest):
    def token_requests(self) -> list[tuple[str, Any]]:
        """Returns the path and the body of each request for tokens."""
        return [(request.url.path, json.loads(request.content)) for request in self.tokenized]

    def looked_up_prompts(self) -> list[list[int]]:
        return [query["token_ids"] for query in self.queries]

    def engine_tokens(self) -> list[int]:
        """Returns the token IDs that the fake engines return for any prompt."""
        return list(range(self.prompt_tokens))

    async def test_engine_renders_the_unchanged_request(self) -> None:
        common_fields = {"model": "llama", "stream": True, "a field of a later vLLM": 1}
        prompts: dict[str, Any] = {
            COMPLETIONS: {"prompt": ["one", "two"]},
            CHATS: CHAT,
            RESPONSES: {"input": "x"},
            MESSAGES: CHAT,
        }
        for api, prompt in prompts.items():
            with self.subTest(api):
                self.reset()
                body = common_fields | prompt
                await self.route(body, path="/root" + api)  # as if the router ran with --root-path /root

                # The wrapper adds only mm_payload, which makes the engine omit image tensors from its response.
                want = body if api == COMPLETIONS else body | {"mm_payload": "none"}
                self.assertEqual(self.token_requests(), [(f"{api}/render", want)])
                self.assertEqual(self.tokenized[0].headers["authorization"], "Bearer key")
                self.assertEqual(self.looked_up_prompts(), [self.engine_tokens()])

    async def test_engine_without_render_tokenizes_completions_and_chats(self) -> None:
        chat_fields = CHAT | {
            "tools": [{"type": "function"}],
            "chat_template_kwargs": {"x": 1},
            "add_generation_prompt": False,
        }
        # Each case has an API, a request, and the fields that /tokenize receives, or None if it is not called.
        cases: list[tuple[str, Any, Any]] = [
            (CHATS, chat_fields | {"stream": True, "cache_salt": "s"}, chat_fields),
            (
                COMPLETIONS,
                {"prompt": ["one", "two"], "add_special_tokens": False},
                {"prompt": "one", "add_special_tokens": False},
            ),
            (MESSAGES, CHAT, None),
        ]
        for api, body, want in cases:
            with self.subTest(api):
                self.reset()
                self.render_status = 403
                await self.route(body, path=api)

                after_render = self.token_requests()[1:]
                if want:
                    self.assertEqual(after_render, [("/tokenize", want | {"model": "llama"})])
                    self.assertEqual(self.looked_up_prompts(), [self.engine_tokens()])
                else:
                    self.assertEqual(after_render, [])
                    self.assertEqual(self.looked_up_prompts(), [])

    async def test_render_is_tried_again_after_a_while(self) -> None:
        self.render_status = 404
        self.endpoints = self.endpoints[:1]
        for pause in 0, 1, 60:
            await asyncio.sleep(pause)
            await self.route()

        # Only the second request skips /render, because it comes within 60 seconds of a failure.
        render = f"{CHATS}/render"
        paths = [path for path, _ in self.token_requests()]
        self.assertEqual(paths, [render, "/tokenize", "/tokenize", render, "/tokenize"])

    async def test_query(self) -> None:
        self.prompt_tokens = 2
        self.endpoints[0].model_info = {"sql": SimpleNamespace(parent="llama")}
        base_request = {"prompt": [7, 8, 9]}
        base_query = {"model_name": "llama", "token_ids": [7, 8, 9]}
        # Each case has the fields that change in the request, and the fields that then change in the query.
        cases: list[tuple[Any, Any]] = [
            ({"prompt": [[7, 8, 9], [1]]}, {}),
            ({"cache_salt": "tenant"}, {"cache_salt": "tenant"}),
            ({"model": "sql"}, {"lora_name": "sql", "tags": {"lora": SQL_TAG}}),
            ({"kv_transfer_params": {"lmcache.tag.lora": SQL_TAG, "lmcache.tag.shard": 7}}, {"tags": {"shard": "7"}}),
            ({"kv_transfer_params": {"lmcache.tag.team": "x", "lmcache.ttl": 1}}, {"tags": {"team": "x"}}),
            # The wrapper leaves truncation to an engine, and looks up the tokens that the engine returns.
            ({"truncate_prompt_tokens": 2}, {"token_ids": [0, 1]}),
        ]
        for body, want in cases:
            with self.subTest(body=body):
                self.queries.clear()
                await self.route(base_request | body, path=COMPLETIONS)
                self.assertEqual(self.queries[0], base_query | want)


def chat_with_tag(value: Any) -> dict[str, Any]:
    return CHAT | {"kv_transfer_params": {"lmcache.tag.team": value}}


class ScopeTest(RouterTest):
    async def test_only_mp_servers_may_have_ignored_the_tags(self) -> None:
        """Engine c has the prompt without tags, so only a second lookup, which omits the tags, can find it."""
        for has_mp_servers, want in (True, "c"), (False, "a"):
            self.reset()
            self.has_mp_servers = has_mp_servers
            self.found = {"c": hit(4096)}
            self.assertEqual(await self.route(chat_with_tag("x")), want)

    async def test_adapter_is_known_by_its_name_and_path(self) -> None:
        self.found = {"c": hit(4096)}
        self.found_tags = {"lora": SQL_TAG}
        body = chat(1) | {"model": "sql"}
        self.assertEqual(await asyncio.gather(self.route(body), self.route(body)), ["c", "c"])

        # Another adapter takes the same name. The router notices when it next lists the engines' models.
        self.adapters["sql"] = "/adapters/sql-2"
        for _ in range(2):
            await asyncio.sleep(10)
            await self.route({"model": "sql"} | CHAT)
        self.assertNotEqual(await self.route(body), "c", "neither the index nor history has the new adapter's prompt")

    async def test_adapter_is_remembered_while_the_engines_do_not_list_it(self) -> None:
        for _ in range(3):
            await self.route({"model": "sql"} | CHAT)
            self.adapters = {}
            await asyncio.sleep(10)
        self.assertEqual([query["tags"] for query in self.queries], [{"lora": SQL_TAG}] * 3)

    async def test_request_that_is_not_cached_is_not_looked_up(self) -> None:
        """The engine plugin does not cache a request that has an invalid tag or prompt embeddings."""
        self.has_plugin = True
        invalid_tags: list[Any] = [None, True, 1.5, [], {}]
        bodies = [chat_with_tag(value) for value in invalid_tags]
        bodies.append({"prompt": "x", "prompt_embeds": "AAAA"})
        bodies.append({"messages": [{"role": "user", "content": [{"type": "prompt_embeds", "data": "A"}]}]})
        for body in bodies:
            await self.route(body)
        self.assertEqual(self.tokenized, [])
        self.assertEqual(self.router.counts.lookups["skipped"], len(bodies))


ANTHROPIC_IMAGE = {"type": "image", "source": {"type": "base64", "data": "MEDIA"}}

# The forms that media can take in the messages of each API.
MEDIA_PARTS: dict[str, list[Any]] = {
    CHATS: [
        {"type": "image_url", "image_url": {"url": "MEDIA"}},
        {"type": "video_url", "video_url": {"url": "MEDIA"}},
        {"type": "audio_url", "audio_url": {"url": "MEDIA"}},
        {"type": "input_audio", "input_audio": {"url": "MEDIA"}},
        {"type": "image_embeds", "image_embeds": {"url": "MEDIA"}},
        {"image_url": "MEDIA"},
    ],
    RESPONSES: [
        {"type": "input_image", "image_url": "MEDIA"},
        {"type": "input_file", "file_data": "MEDIA"},
    ],
    MESSAGES: [
        ANTHROPIC_IMAGE,
        {"type": "tool_result", "content": [ANTHROPIC_IMAGE]},
    ],
}


def random_request_with_media(rng: random.Random, api: str) -> tuple[dict[str, Any], int]:
    """Returns a request that contains media, and the number of "before" texts that precede the first media."""
    media = MEDIA_PARTS[api]

    # Begin with up to three messages, each with up to two texts.
    messages: list[Any] = []
    leading_texts = 0
    for _ in range(rng.randint(1, 3)):
        count = rng.randrange(3)
        messages.append({"role": "user", "content": [{"type": "text", "text": "before"}] * count})
        leading_texts += count

    # The last of these messages continues with media and more text.
    messages[-1]["content"] += [rng.choice(media), {"type": "text", "text": "after"}]

    # Half of the requests end with another message, which has only media.
    media_message = {"role": "user", "content": [rng.choice(media)]}
    if rng.randrange(2):
        messages.append(media_message)

    # In the Responses API, a tool's output can put media ahead of all text.
    if api == RESPONSES and rng.random() < 0.5:
        messages.insert(0, {"type": "function_call_output", "output": [media[0]]})
        leading_texts = 0

    field = "input" if api == RESPONSES else "messages"
    return {field: messages}, leading_texts


class MediaTest(RouterTest):
    async def test_no_engine_processes_media_for_a_lookup(self) -> None:
        """A request for tokens contains all the text before the first media, and nothing from there on."""
        rng = random.Random(1)
        for _ in range(100):
            api = rng.choice(list(MEDIA_PARTS))
            self.render_status = rng.choice([200, 200, 404])
            body, leading_texts = random_request_with_media(rng, api)

            self.tokenized.clear()
            await self.route(body, path=api)

            self.assertTrue(self.tokenized, body)
            for sent in self.tokenized:
                self.assertEqual(sent.content.count(b"before"), leading_texts, body)
                self.assertNotIn(b"MEDIA", sent.content, body)
                self.assertNotIn(b"after", sent.content, body)

    async def test_arguments_of_a_tool_are_not_media(self) -> None:
        tool_call = {"type": "tool_use", "input": {"image_url": "x", "type": "image"}}
        messages = [{"role": "assistant", "content": [tool_call]}]
        await self.route({"messages": messages}, path=MESSAGES)
        self.assertEqual(json.loads(self.tokenized[0].content)["messages"], messages)


def describe(body: dict[str, Any]) -> Prompt:
    return Prompt.of(body, Scope())


def text(name: str) -> str:
    """Returns a text of three blocks, which repeats the first letter of name."""
    return name[0] * 3 * BLOCK_BYTES


def anthropic_request(turn: int, messages: list[Any]) -> dict[str, Any]:
    """Returns a request whose billing header and cache_control marker change in every turn, as Claude Code's do."""
    *earlier, latest = messages
    marked_part = {"cache_control": {"type": "ephemeral"}, "text": latest["content"]}
    return {
        "system": [{"text": f"x-anthropic-billing-header: cch={turn}"}, {"text": text("system")}],
        "messages": [*earlier, {"role": "user", "content": [marked_part]}],
    }


def chat_with_image(url: str) -> dict[str, Any]:
    """Returns a chat with an image, followed by three blocks of text."""
    parts = [{"image_url": {"url": url}}, {"text": text("t")}]
    return {"messages": [{"content": parts}]}


class PromptTest(unittest.TestCase):
    def test_follow_up_begins_with_its_previous_turn(self) -> None:
        user = {"role": "user", "content": text("user")}
        reply = {"role": "assistant", "content": text("answer")}
        tools = [{"description": text("tool")}]
        reasoning = {"type": "reasoning", "summary": [text("reasoning")]}
        call = {"type": "function_call", "arguments": text("call")}
        output = {"type": "function_call_output", "output": text("output")}
        # For each API, a request and its follow-up.
        cases: dict[str, Any] = {
            "chats": (
                {"tools": tools, "messages": [user, reply, user]},
                {"tools": tools, "messages": [user, reply, user, reply, user]},
            ),
            "messages": (
                anthropic_request(turn=1, messages=[user]),
                anthropic_request(turn=2, messages=[user, reply, user]),
            ),
            "responses": (
                {"instructions": text("instructions"), "input": text("user")},
                {"instructions": text("instructions"), "input": [user, reasoning, call, output]},
            ),
        }
        for api, (request, follow_up) in cases.items():
            with self.subTest(api):
                first = describe(request)
                second = describe(follow_up)
                self.assertGreaterEqual(len(first.blocks), 6)  # Each request has at least two texts.
                self.assertEqual(second.blocks[:len(first.blocks)], first.blocks)
                self.assertEqual(second.previous_key, first.key)

    def test_completions_share_their_prefix(self) -> None:
        # Each case has a prompt of three blocks, and a longer prompt that begins with it.
        cases: list[tuple[Any, Any]] = [
            (text("a"), [text("a") + text("b"), "other"]),  # Only the first prompt of a batch counts.
            (list(range(768)), list(range(1536))),  # A block holds 256 token IDs.
        ]
        for short, long in cases:
            first = describe({"prompt": short})
            second = describe({"prompt": long})
            self.assertEqual(len(first.blocks), 3)
            self.assertEqual(first.blocks, second.blocks[:3])
            self.assertIsNone(second.previous_key)

    def test_image_counts_little_and_tells_prompts_apart(self) -> None:
        first = describe(chat_with_image("a" * 10**6))
        second = describe(chat_with_image("b" * 10**6))
        self.assertEqual(len(first.blocks), 3)
        self.assertFalse(set(first.blocks) & set(second.blocks))

    def test_huge_prompt_has_a_bounded_number_of_blocks(self) -> None:
        prompt = describe({"prompt": "x" * BLOCK_BYTES * (MAX_BLOCKS + 9)})
        self.assertEqual(len(prompt.blocks), MAX_BLOCKS)


def random_blocks(rng: random.Random) -> list[int]:
    """Returns the block hashes of a random prompt. As in Prompt, each hash also covers the blocks before it."""
    letters = rng.choices("ab", k=rng.randrange(12))  # With two letters, many prompts share a prefix.
    return [hash(tuple(letters[:i + 1])) for i in range(len(letters))]


class HistoryTest(unittest.TestCase):
    def test_counts_each_block_by_its_own_age(self) -> None:
        """Compares History with a simple model while random prompts are sent, and then accepted or rejected."""
        rng = random.Random(1)
        history = History()
        accepted_at: dict[int, int] = {}  # when each block was last accepted
        waiting: list[list[int]] = []  # the blocks of each prompt that has no outcome yet
        for now in range(0, 30_000, 30):
            blocks = random_blocks(rng)
            start = rng.randrange(4)

            # In the model, the blocks of waiting prompts are new, and a block's weight falls with its age.
            ages = {block: now - time for block, time in accepted_at.items()}
            for prompt in waiting:
                ages.update(dict.fromkeys(prompt, 0))
            want_known = sum(block in ages for block in blocks)
            want_likely = sum(HALF_LIFE / (HALF_LIFE + ages[block]) for block in blocks[start:] if block in ages)
            self.assertEqual(history.known(blocks), want_known)
            self.assertAlmostEqual(history.likely(blocks, start, now), want_likely)

            # Send the prompt. Then some of the waiting prompts end, and the engine has accepted half of those.
            history.expect(blocks)
            waiting.append(blocks)
            while waiting and rng.random() < 0.6:
                ended = waiting.pop(rng.randrange(len(waiting)))
                history.withdraw(ended)
                if rng.random() < 0.5:
                    history.add(ended, now)
                    accepted_at.update(dict.fromkeys(ended, now))

    def test_keeps_only_recent_and_active_conversations(self) -> None:
        """History keeps two generations of blocks. The test adds ten, and keeps one conversation active throughout."""
        history = History()
        active = [-1, -2, -3]
        size = 8  # the blocks in each of the other conversations
        conversations = [list(range(start, start + size)) for start in range(0, 10 * GENERATION_BLOCKS, size)]
        for number, blocks in enumerate(conversations):
            history.add(active if number % 500 == 0 else blocks, now=0)

        remembered = [history.known(blocks) for blocks in conversations]
        self.assertGreaterEqual(sum(remembered), GENERATION_BLOCKS)
        self.assertLessEqual(sum(remembered), 2 * (GENERATION_BLOCKS + size))
        self.assertEqual(remembered[-1], size)
        self.assertEqual(history.known(active), len(active))
