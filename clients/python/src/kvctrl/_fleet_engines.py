"""The work of a pin, an unpin and a delete on one engine."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from ._answers import NoAnswer
from ._ask import Asker
from ._commands import CommandResult, Commands, Order, with_fields
from ._instances import Instance
from ._pace import Pace

CPU, DISK = "LocalCPUBackend", "LocalDiskBackend"
# After these failures, the engine's other locations may still work.
LOCATION_FAILURES = ("no_effect", "no_room", "no_location", "worker_error", "partial", "disagree")
MAX_DIAGNOSES = 32  # of one command, because the cost of each grows with the fleet
DIAGNOSIS_DEADLINE = 10.0  # seconds


class Engines:
    """Runs one order on engines."""

    def __init__(self, commands: Commands, asker: Asker, order: Order) -> None:
        self._commands, self._asker, self._order = commands, asker, order
        self._prompt = order.prompt("tokens", order.scope.fields())
        self._diagnoses = 0
        self._diagnosing = asyncio.Lock()  # A replica runs only two at a time.

    async def run(self, engine: Instance, pace: Pace) -> list[CommandResult]:
        """Returns a result for each location. Without one in the order, they are the CPU cache and the disk."""
        order, has_disk = self._order, DISK in engine.chunks
        if order.kind == "delete":
            return await self.delete(engine.instance_id, has_disk, pace)
        locations = [order.location or ""] if order.location or order.tokens is None else [CPU, DISK] if has_disk else [CPU]
        results = await self._in_locations(f"/{order.kind}", engine.instance_id, locations, pace)
        unused = [result for result in results if result.code == "no_location"]
        if unused and len(results) > 1:  # Only its other cache has chunks.
            results.remove(unused[0])
        return await self._judge_pins(results) if order.kind == "pin" else results

    async def delete(self, engine: str, has_disk: bool, pace: Pace) -> list[CommandResult]:
        """The disk comes first, because a request that loads from it puts the chunks back into the CPU cache. It is tried
        even if the index does not know it yet."""
        disk, cpu = await self._in_locations("/clear", engine, (DISK, CPU), pace)
        disk_keeps = bool(disk.error or disk.remaining_chunks)
        disk = replace(disk, warnings=warnings_of_delete(disk, CPU))
        cpu = replace(cpu, warnings=warnings_of_delete(cpu, DISK if disk_keeps else ""))
        return [disk, cpu] if has_disk or disk_keeps or disk.num_tokens else [cpu]

    async def send(self, path: str, engine: str, location: str, pace: Pace, event_id: str | None = None) -> CommandResult:
        """Sends the order to one location, or to all if that is empty."""
        fields: dict[str, object] = {"instance_id": engine}
        if location:
            fields["location"] = location
        if self._order.tokens is None:
            fields["all"] = True
        if self._order.ttl is not None:
            fields["ttl_seconds"] = self._order.ttl
        body = with_fields(self._prompt, fields)
        if event_id:
            return await self._commands.send(self._asker, path, engine, body, pace, event_id)
        return await self._commands.send_repeatable(self._asker, path, engine, body, pace)

    async def _in_locations(self, path: str, engine: str, locations: Sequence[str], pace: Pace) -> list[CommandResult]:
        """Sends the order to one location after the other, until a failure concerns the whole engine."""
        results: list[CommandResult] = []
        for location in locations:
            if results and results[-1].error and results[-1].code not in LOCATION_FAILURES:
                result = CommandResult(error="not tried")
            else:
                result = await self.send(path, engine, location, pace)
            warnings = tuple(warning for warning in result.warnings if " did nothing: " not in warning)
            results.append(replace(result, instance_id=engine, location=location, warnings=warnings))
        return results

    async def _judge_pins(self, results: list[CommandResult]) -> list[CommandResult]:
        """Fails the longest of an engine's pins if even that lacks a whole chunk."""
        longest = max(results, key=lambda result: result.num_tokens)
        if any(result.error for result in results) or longest.num_tokens and not longest.missing_chunks:
            return results
        error = f"pinned {longest.num_tokens} of {self._order.length} tokens: {await self._explain_shortfall(longest)}"
        return [replace(result, error=error) if result is longest else result for result in results]

    async def _explain_shortfall(self, pin: CommandResult) -> str:
        unknown = "the engine has not cached the whole prompt; kvctrld diagnose with --instance gives the reason"
        self._diagnoses += 1
        if self._diagnoses > MAX_DIAGNOSES:
            return unknown
        body = with_fields(self._prompt, {"instance_id": pin.instance_id})
        try:
            async with self._diagnosing:
                _, response = await self._asker.ask("POST", "/diagnose", body, DIAGNOSIS_DEADLINE, DIAGNOSIS_DEADLINE / 5, probe=False)
            reason = response.json()["reasons"][0]
        except (NoAnswer, LookupError, TypeError, ValueError):
            self._diagnoses = MAX_DIAGNOSES
            return unknown
        if pin.num_tokens and reason["code"] != "hit":
            return f"{reason['detail']}. Send the engine a request with the prompt first."
        is_for_lookup = reason["code"] == "hit" or reason["advice"].startswith("No action needed")
        return str(reason["detail"]) if is_for_lookup else f"{reason['detail']}. {reason['advice']}"


def warnings_of_delete(result: CommandResult, other: str) -> tuple[str, ...]:
    """Drops the warnings that the result implies, and those about a location whose own clear removes or reports its chunks."""
    implied = ["they are pinned, in use or stored again", *(f"may still hold chunks of the prompt in {place}" for place in (CPU, DISK))]
    if other:
        implied.append(f"still holds chunks of the prompt in {other}")
    return tuple(warning for warning in result.warnings if not warning.endswith(tuple(implied)))
