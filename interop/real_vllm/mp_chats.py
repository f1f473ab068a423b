"""Follows docs/mp/vllm.md to its end: a chat through vllm-router hits its engine's MP server, and gets the right answer."""

import random
import uuid
from typing import Any

from real_vllm.chat import Conversation, random_text
from real_vllm.client import call
from real_vllm.model import CHUNK_TOKENS
from real_vllm.mp_fixture import CACHE_AWARE, MPFixture, router_url
from real_vllm.mp_recipe import NODES
from real_vllm.outputs import REPORTED_CANDIDATES, TOLERANCE, CheckFailed, Engine, chat_output, difference, expect, reset_prefix_cache

L1_CHUNKS = 64  # so that nothing is evicted
CONVERSATIONS = 4


def run(fixture: MPFixture, seed: int) -> None:
    """The first turns bypass the router, so that only kvctrl can tell it where they are."""
    rng = random.Random(seed)
    fixture.start(L1_CHUNKS)
    fixture.restart_routers(CACHE_AWARE)
    engines = [Engine(node.server_id, node.engine_url) for node in NODES]
    conversations = [Conversation(user_messages=[random_text(rng, 2 * CHUNK_TOKENS)]) for _ in range(CONVERSATIONS)]
    for number, conversation in enumerate(conversations):
        _chat(engines[number % len(engines)].url, conversation)
    for engine in engines:
        reset_prefix_cache(engine)
    fixture.wait_index_current()
    changes = []
    for conversation in rng.sample(conversations, CONVERSATIONS):
        conversation.user_messages.append(random_text(rng, 1))
        routed = _chat(router_url(CACHE_AWARE), conversation)
        expect("cached tokens of a routed chat", routed["usage"]["prompt_tokens_details"]["cached_tokens"], 2 * CHUNK_TOKENS)
        changes.append(difference(chat_output(routed), chat_output(_chat(engines[0].url, conversation, cache_salt=uuid.uuid4().hex))))
    if max(changes) > TOLERANCE:
        raise CheckFailed(f"wrong output for a routed chat: a log probability differs from the cold run by {max(changes):.2g}")
    print(f"  all {CONVERSATIONS} routed chats hit their cache, and differ from cold runs by at most {max(changes):.2g}", flush=True)


def _chat(url: str, conversation: Conversation, **fields: object) -> Any:
    fields |= {"logprobs": True, "top_logprobs": REPORTED_CANDIDATES, "return_tokens_as_token_ids": True}
    return call(f"{url}/v1/chat/completions", conversation.request() | fields)
