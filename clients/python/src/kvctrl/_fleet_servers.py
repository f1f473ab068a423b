"""The work of a pin, an unpin and a delete on MP servers."""

from __future__ import annotations

import hashlib
import json
import math
import uuid
from dataclasses import replace
from typing import Any, NamedTuple
from urllib.parse import quote, urlencode

from ._answers import NoAnswer
from ._ask import Asker
from ._commands import CommandResult, Commands, Order, call, fields_of, read, with_fields
from ._pace import Pace
from ._scope import ADAPTER_TAG, tags_of

ALL_SERVERS = "MP servers"  # the instance in the result of a pin, since MP servers have no pins of their own
DEPLOYMENT_TAGS = ("revision", "kv_dtype")  # An engine's configuration sets them, so a request does not name them.


class Model(NamedTuple):
    """What the keys of a prompt depend on, besides its tokens and its tenant."""

    name: str
    world_size: int | None
    tags: dict[str, str]


class Servers:
    """Runs one order on MP servers. All methods but delete raise NoAnswer."""

    def __init__(self, commands: Commands, asker: Asker, order: Order) -> None:
        self._commands, self._asker, self._order = commands, asker, order
        self._salt = order.scope.cache_salt or ""
        self._tags = tags_of(order.scope.tags, order.scope.adapter) or {}
        self._prompt = order.prompt("token_ids", {"cache_salt": self._salt})

    async def stored_models(self, pace: Pace) -> list[Model]:
        """Returns the models, world sizes and variants under which the order's scope has chunks."""
        order = self._order
        query = {"cache_salt": self._salt, "consistency": "linearizable", **({"model_name": order.model_name} if order.model_name else {})}
        rows: list[Any] = []
        while True:
            page = await read(self._asker, f"/directory/models?{urlencode({**query, 'offset': len(rows)})}", pace)
            rows += page["models"]
            if not page["models"] or len(rows) >= page.get("total", 0):
                break
        served = [row for row in rows if order.model_name in row.get("request_names", ())]
        models: list[Model] = []
        for row in served or rows:
            stored = row.get("tags") or {}
            # A served name can stand for an adapter.
            implied = (*DEPLOYMENT_TAGS, ADAPTER_TAG) if served else DEPLOYMENT_TAGS
            tags = {name: stored[name] for name in implied if name in stored} | self._tags
            model = Model(row["model_name"], row["world_size"], tags)
            if without_deployment(tags) == without_deployment(stored) and order.world_size in (None, model.world_size) and model not in models:
                models.append(model)
        if not models and order.model_name and order.world_size:
            return [Model(order.model_name, order.world_size, self._tags)]
        return models

    async def name_error(self, pace: Pace) -> str:
        """Returns an error if the order's model is unknown, but another has the prompt. The name may then be a served one, and a
        delete of nothing would leave the chunks that the caller means."""
        name = self._order.model_name
        if not name or (await read(self._asker, f"/directory/models?{urlencode({'model_name': name})}", pace))["models"]:
            return ""
        for holder in await self._holders(pace):
            if without_deployment(holder.get("tags") or {}) == without_deployment(self._tags):
                return f"no chunks are stored for the model {name!r}, which may be a served name; {holder['model_name']!r} has the prompt"
        return ""

    async def delete(self, server: str, models: list[Model], error: str, pace: Pace) -> list[CommandResult]:
        """As on an engine, it is an error if the whole prompt stays. error is the outcome if there are no models."""
        total = CommandResult(instance_id=server, location="all", error=error)
        for model in models:
            result = await self._commands.send_repeatable(self._asker, "/cache/delete", server, self._body(model, instance_id=server), pace)
            warnings = [warning for warning in result.warnings if not warning.startswith(("delete did nothing", "delete probably did nothing"))]
            # For L2, LMCache also counts the keys that it did not have.
            seems_absent = any(warning.startswith("delete probably did nothing") for warning in result.warnings)
            is_pinned = any(warning.endswith("all chunks of the prompt are pinned") for warning in result.warnings)
            total = replace(
                result,
                instance_id=server,
                location="all",
                error="all chunks of the prompt are pinned; unpin it first" if is_pinned else result.error,
                num_keys=total.num_keys + (0 if seems_absent else result.num_keys),
                remaining_chunks=total.remaining_chunks + result.remaining_chunks,
                warnings=tuple(dict.fromkeys([*total.warnings, *warnings])),
            )
            if total.error:
                break
        return [total]

    async def pin(self, pace: Pace) -> CommandResult:
        """As on an engine, it is an error if a chunk is not stored, but the pin stays."""
        model = await self._one_model(pace)
        pin_id = self._shared_pin_id(model)
        lease = {} if self._order.ttl is None else {"ttl_seconds": math.ceil(self._order.ttl)}
        result, pin = await self._change("POST", "/cache/pins", self._body(model, pin_id=pin_id, event_id=uuid.uuid4().hex, **lease), pace)
        if result.error or pin.get("stored", pin["requested"]) == pin["requested"]:
            return result
        stored, chunks = pin["stored"], pin["requested"]
        error = f"only {stored} of the prompt's {chunks} chunks are stored; pin {pin_id} protects the others once an engine stores them"
        return replace(result, error=error, missing_chunks=chunks - stored)

    async def unpin(self, pace: Pace) -> CommandResult:
        """Releases the pin that pin() has made. A release by prompt would take another client's pin if it were repeated."""
        return await self._release(self._shared_pin_id(await self._one_model(pace)), self._salt, pace)

    async def unpin_all(self, pace: Pace) -> CommandResult:
        """It stops after as many pins as there were at first, because clients may keep making new ones."""
        left, keys = math.inf, 0
        while left > 0:
            page = await read(self._asker, "/cache/pin-objects?consistency=linearizable", pace)
            left = min(left, page["total"]) if page["pins"] else 0
            for pin in page["pins"][: int(left)]:
                result = await self._release(pin["pin_id"], pin["cache_salt"], pace)
                if result.error:
                    return result
                left, keys = left - 1, keys + result.num_keys
        return CommandResult(num_keys=keys)

    async def _release(self, pin_id: str, salt: str, pace: Pace) -> CommandResult:
        path = f"/cache/pins/{quote(pin_id, safe='')}?{urlencode({'cache_salt': salt, 'event_id': uuid.uuid4().hex})}"
        result, _ = await self._change("DELETE", path, None, pace)
        pace.was_interrupted |= result.replayed  # The response no longer has the pin's size.
        return CommandResult(replica=result.replica) if result.code == "not_pinned" else replace(result, warnings=())

    async def _change(self, method: str, path: str, body: str | None, pace: Pace) -> tuple[CommandResult, dict[str, Any]]:
        pace.begin()
        result, response = await call(self._asker, method, path, body, pace)
        return result, {} if response is None else fields_of(response)

    async def _one_model(self, pace: Pace) -> Model:
        """Returns the model of a pin, which covers every variant and world size that the order does not name."""
        order = self._order
        models: list[Model] = []
        for stored in await self.stored_models(pace):
            if (model := Model(stored.name, order.world_size, without_deployment(stored.tags) | self._tags)) not in models:
                models.append(model)
        if len(models) > 1:
            holders = {holder["model_name"] for holder in await self._holders(pace)}
            models = [model for model in models if model.name in holders] or models
        if len(models) == 1:
            return models[0]
        if models:
            raise NoAnswer(f"the MP servers store several models; pass one as model_name: {', '.join(repr(model.name) for model in models[:5])}")
        if not order.model_name:
            raise NoAnswer("the MP servers store no chunks with this cache_salt, tags and adapter, so pass the model_name")
        return Model(order.model_name, order.world_size, self._tags)

    async def _holders(self, pace: Pace) -> list[Any]:
        body = with_fields(self._prompt, {"tags": self._tags})
        return list((await read(self._asker, "/directory/diagnose", pace, body))["holders"])

    def _shared_pin_id(self, model: Model) -> str:
        """A pin without an ID would be counted, so neither it nor its release could be repeated. With this one, all who pin
        the prompt share one pin, as on an engine. kvctrld computes the same ID."""
        tags = " ".join(f"{name}={value}" for name, value in sorted(model.tags.items()))
        tokens = json.dumps(json.loads(self._order.tokens or "[]"), separators=(",", ":"))
        return "prompt-" + hashlib.sha256(f"{model.name}\0{model.world_size or 0}\0{tags}\0{tokens}\n".encode()).hexdigest()[:24]

    def _body(self, model: Model, **more: object) -> str:
        fields = {"model_name": model.name, "world_size": model.world_size, "tags": model.tags}
        return with_fields(self._prompt, {name: value for name, value in fields.items() if value} | more)


def without_deployment(tags: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in tags.items() if name not in DEPLOYMENT_TAGS}
