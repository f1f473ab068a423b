"""Synthetic chat conversations for the tests with real vLLM engines."""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from typing import Any

from real_vllm.mp_recipe import SERVED_MODEL

# Each word is one token for the test model, so a word count is also a token count.
WORDS = ("river", "stone", "cloud", "market", "window", "garden", "letter", "engine", "yellow", "table", "winter", "music", "paper", "light")


def random_text(rng: random.Random, tokens: int) -> str:
    return " ".join(rng.choices(WORDS, k=tokens))


@dataclass
class Conversation:
    """The messages of one chat. The assistant's replies are fixed, so that prompts do not depend on the model's output."""

    system_prompt: str = "Answer briefly."
    tenant: str = ""  # the cache_salt, or empty for requests without one
    user_messages: list[str] = field(default_factory=list)

    def request(self) -> dict[str, Any]:
        """Returns the body of a chat completion request for one output token."""
        messages = [{"role": "system", "content": self.system_prompt}]
        for turn, text in enumerate(self.user_messages):
            if turn:
                messages.append({"role": "assistant", "content": "Noted."})
            messages.append({"role": "user", "content": text})
        body: dict[str, Any] = {"model": SERVED_MODEL, "messages": messages, "max_tokens": 1, "temperature": 0}
        if self.tenant:
            body["cache_salt"] = self.tenant
        return body
