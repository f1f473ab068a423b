"""Requests with the same tokens that vLLM's own prefix cache keeps apart, and models with the same path."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from real_vllm.client import call
from real_vllm.mp_recipe import SERVED_MODEL
from real_vllm.outputs import DO_NOT_STORE, OUTPUT_TOKENS, REPORTED_CANDIDATES, Engine, Output, request, reset_prefix_cache


@dataclass(frozen=True)
class Variant:
    name: str
    fields: dict[str, Any] = field(default_factory=dict, compare=False)  # of the request
    flags: list[str] = field(default_factory=list, compare=False)  # of kvctrld
    is_cached: bool = True

    def send(self, engine: Engine, tokens: list[int], store: bool = True) -> tuple[int, Output]:
        """Returns the tokens that came from LMCache, and the output."""
        reset_prefix_cache(engine)
        fields: dict[str, Any] = {"model": SERVED_MODEL} | self.fields
        if not store:
            fields["kv_transfer_params"] = fields.get("kv_transfer_params", {}) | DO_NOT_STORE["kv_transfer_params"]
        if "messages" in fields:
            return _chat(engine, fields)
        return request(engine, None if "prompt_embeds" in fields else tokens, **fields)


PLAIN = Variant("plain")


class Variants:
    """The files of inside/vllm_variants.py."""

    def __init__(self, directory: str) -> None:
        self._dir = Path(directory)
        self.tuned_model = str(self._dir / "tuned")
        self.windowed_model = str(self._dir / "windowed")
        self.adapters = {"sql": str(self._dir / "adapter-1"), "chat": str(self._dir / "adapter-2")}

    def engine_flags(self) -> list[str]:
        return ["--enable-prompt-embeds", "--enable-lora", "--max-lora-rank", "8",
                "--lora-modules", *(f"{name}={path}" for name, path in self.adapters.items())]

    def adapter(self, name: str, path: str | None = None) -> Variant:
        return Variant(f"adapter {name}", {"model": name}, [f"--lora={name}={path or self.adapters[name]}"])

    def embedded(self, number: int) -> Variant:
        return Variant(f"embeddings {number}", {"prompt_embeds": self._embeddings(number)}, is_cached=False)

    def chat(self, number: int) -> Variant:
        content = [{"type": "prompt_embeds", "data": self._embeddings(number)}, {"type": "text", "text": "Summarize this."}]
        return Variant(f"chat with embeddings {number}", {"messages": [{"role": "user", "content": content}]}, is_cached=False)

    def _embeddings(self, number: int) -> str:
        return (self._dir / f"embeddings-{number}").read_text()


class ModelLink:
    """A symbolic link through which engines load their model, so that they can reload other weights from the same path."""

    def __init__(self, path: str, original: str) -> None:
        self.path = path
        self.original = original
        self.point_at(original)

    def point_at(self, model: str) -> None:
        Path(self.path).unlink(missing_ok=True)
        Path(self.path).symlink_to(model)

    def load(self, engine: Engine, model: str) -> None:
        """Replaces the weights in an engine's memory, and resets nothing."""
        self.point_at(model)
        call(f"{engine.url}/collective_rpc", {"method": "reload_weights"})
        self.point_at(self.original)


def copy_model(model: str, target: Path, files: dict[str, bytes]) -> str:
    """Links to a model's files, and replaces or adds the given ones."""
    target.mkdir(parents=True)
    for name, data in files.items():
        (target / name).write_bytes(data)
    for path in Path(model).iterdir():
        if path.name not in files:
            (target / path.name).symlink_to(path)
    return str(target)


def negate(model: str, target: Path, tensor: str, rows: Iterable[int] | None = None) -> str:
    """Returns a copy of a model in which one 16-bit matrix, or some of its rows, have the opposite sign."""
    data = bytearray(Path(model, "model.safetensors").read_bytes())
    header_end = 8 + int.from_bytes(data[:8], "little")  # The file begins with the length of its JSON header.
    entry = json.loads(data[8:header_end])[tensor]
    start = header_end + entry["data_offsets"][0]
    height, width = entry["shape"]
    for row in range(height) if rows is None else rows:
        for position in range(row * width, (row + 1) * width):
            data[start + 2 * position + 1] ^= 0x80  # the sign bit, in the second byte of a little-endian value
    return copy_model(model, target, {"model.safetensors": bytes(data)})


def image(color: str, uuid: str | None = None) -> Variant:
    """Returns a chat about a red, green or blue image."""
    pixel = bytes(255 if color == channel else 0 for channel in ("red", "green", "blue"))
    url = "data:image/x-portable-pixmap;base64," + base64.b64encode(b"P6 32 32 255 " + pixel * 32 * 32).decode()
    content = [{"type": "image_url", "image_url": {"url": url}, "uuid": uuid}, {"type": "text", "text": "Describe this."}]
    return Variant(f"{color} image", {"messages": [{"role": "user", "content": content}]})


def tenant(name: str, within: Variant = PLAIN) -> Variant:
    return Variant(f"{within.name}, tenant {name}", within.fields | {"cache_salt": name}, [*within.flags, f"--tenant={name}"])


def tagged(value: str | int) -> Variant:
    return Variant(f"tag {value}", {"kv_transfer_params": {"lmcache.tag.user": value}}, [f"--tag=user={value}"])


def _chat(engine: Engine, fields: dict[str, Any]) -> tuple[int, Output]:
    response = call(f"{engine.url}/v1/chat/completions", {
        "max_tokens": OUTPUT_TOKENS, "ignore_eos": True, "temperature": 0, "logprobs": True, "top_logprobs": REPORTED_CANDIDATES,
        "return_tokens_as_token_ids": True, **fields})
    steps = response["choices"][0]["logprobs"]["content"]
    output = [{candidate["token"]: candidate["logprob"] for candidate in step["top_logprobs"]} for step in steps]
    return response["usage"]["prompt_tokens_details"]["cached_tokens"], output
