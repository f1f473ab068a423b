"""Asks the engines for the token IDs of a request's prompt."""

from __future__ import annotations

import asyncio
import itertools
import re
from collections.abc import Mapping, Sequence
from typing import Any

import httpx

from .._tokens import JsonTokens
from .engine import Engine
from .log import Warnings
from .prompt import first_prompt, token_ids

try:
    from pydantic_core import to_json  # It comes with the router, and encodes a long prompt nine times as fast.
except ImportError:
    from json import dumps as to_json

COMPLETIONS = "/v1/completions"
CHATS = "/v1/chat/completions"
APIS = (COMPLETIONS, CHATS, "/v1/responses", "/v1/messages")
# The fields that /tokenize shares with completions and with chats. vLLM logs a warning for any other.
COMPLETION_FIELDS = ("model", "add_special_tokens")
CHAT_FIELDS = (
    *COMPLETION_FIELDS, "messages", "tools", "chat_template", "chat_template_kwargs",
    "add_generation_prompt", "continue_final_message", "media_io_kwargs", "mm_processor_kwargs",
)
TOKENS_START = re.compile(rb'"(?:token_ids|tokens)":\s*\[')  # cannot match inside a JSON string, where quotes are escaped

ATTEMPTS = 2
# In seconds. Tokens are worth waiting for as long as it would take to prefill them.
TIMEOUT = 1.0
TIMEOUT_PER_TOKEN = 1 / 10_000
RENDER_RETRY = 60.0  # how long an engine that lacks /render is not asked for it


class ServerError(Exception):
    """An engine has responded with a 5xx status, as it does while it drains. It may still pass its health check."""


class Tokenizer:
    """Posts the unchanged request to its path plus /render, which returns exactly the tokens that the engine would prefill.

    Without vLLM's --enable-scale-out, it falls back to /tokenize, which knows only plain completions and chats.
    """

    def __init__(self, http: httpx.AsyncClient, min_timeout: float) -> None:
        self._http = http
        self._min_timeout = max(TIMEOUT, min_timeout)
        self._turns = itertools.count(1)
        self._warnings = Warnings()

    async def tokens(
        self, engines: list[Engine], request: Any, body: Mapping[str, Any], estimated_tokens: int
    ) -> Sequence[int]:
        """Returns the prompt's token IDs, or none if they are unknown. The engines take turns."""
        ids = token_ids(body)
        if ids is not None and body.get("truncate_prompt_tokens") is None:
            return ids
        path = getattr(request, "scope", {}).get("path", "")
        api = next((api for api in APIS if path.endswith(api)), None)  # The path may begin with --root-path.
        headers = {"Content-Type": "application/json"}
        if key := request.headers.get("authorization"):
            headers["Authorization"] = key
        now = asyncio.get_running_loop().time
        timeout = self._min_timeout + TIMEOUT_PER_TOKEN * estimated_tokens
        for engine in sorted(engines, key=lambda engine: engine.last_turn)[:ATTEMPTS]:
            engine.last_turn = next(self._turns)
            try:
                tokens = await engine.wait_for(timeout, self._ask(engine, api, body, headers))
                if tokens:
                    engine.answered_at = now()
                return tokens
            except (httpx.TransportError, TimeoutError, ServerError) as e:
                self._warnings.log("%s did not tokenize a prompt: %s: %s", engine.url, type(e).__name__, e)
                engine.doubt(now())
            except Exception as e:  # Another engine would do no better.
                self._warnings.log("%s cannot tokenize a request for %s: %s", engine.url, path, e)
                break
        return ()

    async def _ask(
        self, engine: Engine, api: str | None, body: Mapping[str, Any], headers: dict[str, str]
    ) -> Sequence[int]:
        now = asyncio.get_running_loop().time()
        # plain is the body for /tokenize, or None if only /render can tokenize the request.
        plain = tokenize_request(body) if api in (COMPLETIONS, CHATS, None) else None
        should_render = api is not None and (plain is None or now >= engine.lacks_render_until)
        if should_render:
            # With mm_payload, the response omits the tensors of images.
            request = body if api == COMPLETIONS else {**body, "mm_payload": "none"}
            response = await self._http.post(f"{engine.url}{api}/render", content=to_json(request), headers=headers)
            if plain is None or response.status_code not in (403, 404):
                return tokens_in(response)
        if plain is None:
            return ()
        response = await self._http.post(f"{engine.url}/tokenize", content=to_json(plain), headers=headers)
        tokens = tokens_in(response)
        if should_render:
            engine.lacks_render_until = now + RENDER_RETRY
            self._warnings.log("%s does not serve /render, so some lookups will miss. Start vLLM with --enable-scale-out", engine.url)
        return tokens


def tokenize_request(body: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns the body for /tokenize, or None if the request has no text for it."""
    if body.get("messages"):
        return {name: body[name] for name in CHAT_FIELDS if body.get(name) is not None}
    prompt = first_prompt(body)
    if prompt and isinstance(prompt, str):
        return {name: body[name] for name in COMPLETION_FIELDS if body.get(name) is not None} | {"prompt": prompt}
    return None


def tokens_in(response: httpx.Response) -> JsonTokens:
    """Returns the first array of token IDs in a response.

    The array stays JSON text, because parsing it and encoding it again would double the cost of a long prompt.
    """
    start = TOKENS_START.search(response.content) if response.is_success else None
    if not start:
        error_type = ServerError if response.is_server_error else ValueError
        raise error_type(f"status {response.status_code}: {response.text[:300]}")
    opening_bracket = start.end() - 1
    closing_bracket = response.content.index(b"]", start.end())
    return JsonTokens(response.content[opening_bracket:closing_bracket + 1].decode())
