"""Two turns of an agent's conversation in each of vLLM's APIs for text."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

Text = Callable[[int], str]  # returns new text with this many tokens
Turns = tuple[dict[str, Any], dict[str, Any]]

# Like Qwen3's, it renders tools, calls and reasoning, which the test model's own template omits.
CHAT_TEMPLATE = (
    "{% if tools %}{{ tools | tojson }}{% endif %}{% if reasoning_effort %}Effort: {{ reasoning_effort }}{% endif %}"
    "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.reasoning %}<think>{{ m.reasoning }}</think>{% endif %}{{ m.content or '' }}"
    "{% for call in m.tool_calls or [] %}{{ call.function | tojson }}{% endfor %}<|im_end|>\n{% endfor %}<|im_start|>assistant\n"
)
SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}
ARGUMENTS = {"path": "main.go"}
PADDING = "[padding]"  # marks the end of a follow-up's last message


def padded(body: dict[str, Any], tokens: int) -> Any:
    return json.loads(json.dumps(body).replace(PADDING, " river" * tokens))


def completions(text: Text) -> Turns:
    prompt = text(600)
    options = {"max_tokens": 1, "truncate_prompt_tokens": 1024, "truncation_side": "right"}
    return options | {"prompt": prompt}, options | {"prompt": f"{prompt} {text(500)}"}


def chats(text: Text) -> Turns:
    def step(call_id: str, end: str = "") -> list[Any]:
        call = {"id": call_id, "type": "function", "function": {"name": "read", "arguments": json.dumps(ARGUMENTS)}}
        return [{"role": "assistant", "reasoning_content": text(50), "tool_calls": [call]},
                {"role": "tool", "tool_call_id": call_id, "content": text(250) + end}]

    tool = {"type": "function", "function": {"name": "read", "description": text(50), "parameters": SCHEMA}}
    options = {"tools": [tool], "reasoning_effort": "low", "max_tokens": 1}
    messages = [{"role": "system", "content": text(50)}, {"role": "user", "content": text(50)}, *step("1")]
    return options | {"messages": messages}, options | {"messages": messages + step("2", PADDING)}


def responses(text: Text) -> Turns:
    def step(call_id: str, end: str = "") -> list[Any]:
        return [{"type": "reasoning", "id": f"rs_{call_id}", "summary": [], "content": [{"type": "reasoning_text", "text": text(50)}]},
                {"type": "function_call", "call_id": call_id, "name": "read", "arguments": json.dumps(ARGUMENTS)},
                {"type": "function_call_output", "call_id": call_id, "output": text(250) + end}]

    tool = {"type": "function", "name": "read", "description": text(50), "parameters": SCHEMA}
    options = {"tools": [tool], "instructions": text(50), "reasoning": {"effort": "low"}, "store": False, "max_output_tokens": 1}
    items = [{"role": "user", "content": text(50)}, *step("1")]
    return options | {"input": items}, options | {"input": items + step("2", PADDING)}


def messages(text: Text) -> Turns:
    def step(call_id: str, end: str = "") -> list[Any]:
        reply = [{"type": "thinking", "thinking": text(50), "signature": "s"},
                 {"type": "tool_use", "id": call_id, "name": "read", "input": ARGUMENTS}]
        result = {"type": "tool_result", "tool_use_id": call_id, "content": text(250) + end}
        return [{"role": "assistant", "content": reply}, {"role": "user", "content": [result]}]

    def request(number: int, messages: list[Any]) -> dict[str, Any]:
        header = {"type": "text", "text": f"x-anthropic-billing-header: cch={number}"}  # as Claude Code sends it
        return {"system": [header, system], "tools": [tool], "messages": messages, "max_tokens": 1}

    system = {"type": "text", "text": text(50), "cache_control": {"type": "ephemeral"}}
    tool = {"name": "read", "description": text(50), "input_schema": SCHEMA}
    first = [{"role": "user", "content": text(50)}, *step("1")]
    return request(1, first), request(2, first + step("2", PADDING))


CONVERSATIONS: dict[str, Callable[[Text], Turns]] = {
    "/v1/completions": completions, "/v1/chat/completions": chats, "/v1/responses": responses, "/v1/messages": messages,
}
