"""Commands for all engines that match a pattern."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from ._commands import CommandResult
from ._instances import Instance, Instances

CPU, DISK = "LocalCPUBackend", "LocalDiskBackend"
# So many engines get a command at the same time. One that has taken longer than SLOW seconds no longer counts, so that
# hung ones cannot hold up the rest.
MAX_ENGINES, SLOW = 20, 2.0
LOCATION_FAILURES = ("no_effect", "no_room", "worker_error", "partial")  # The engine's other locations may still work.

Send = Callable[[str, str], Awaitable[CommandResult]]  # sends a command to an engine's location
Work = Callable[[Instance], Awaitable[list[CommandResult]]]


def has_wildcards(name: str) -> bool:
    return "*" in name or "?" in name


def select(engines: Sequence[Instance], pattern: str) -> list[Instance]:
    """Returns the engine with that ID, or else those that match. Unlike in fnmatch, brackets stand for themselves."""
    expression = re.compile(re.escape(pattern).replace(r"\*", ".*").replace(r"\?", "."), re.DOTALL)
    engines = [engine for engine in engines if engine.http_port is None and expression.fullmatch(engine.instance_id)]
    return [engine for engine in engines if engine.instance_id == pattern] or engines


def locations_of(engine: Instance) -> list[str]:
    return [CPU, DISK] if DISK in engine.chunks else [CPU]


async def in_locations(engine: Instance, locations: Sequence[str], send: Send) -> list[CommandResult]:
    """Sends a command to one location after the other, until a failure concerns the whole engine."""
    results: list[CommandResult] = []
    for location in locations:
        if results and results[-1].error and results[-1].code not in LOCATION_FAILURES:
            result = CommandResult(error="not tried")
        else:
            result = await send(engine.instance_id, location)
        results.append(replace(result, instance_id=engine.instance_id, location=location))
    return results


async def delete(engine: Instance, send: Send) -> list[CommandResult]:
    """The disk comes first, because a request that loads from it puts the chunks back into the CPU cache. It is tried
    even if the index does not know it yet."""
    disk, cpu = (
        replace(result, warnings=tuple(w for w in result.warnings if not is_outdated(w, result.location)))
        for result in await in_locations(engine, (DISK, CPU), send)
    )
    return [disk, cpu] if DISK in engine.chunks or disk.error or has_found(disk) else [cpu]


def is_outdated(warning: str, location: str) -> bool:
    """Reports whether the other step of a delete makes a clear's warning untrue."""
    is_cleared_next = location == DISK and warning.endswith(f"still holds chunks of the prompt in {CPU}")
    return is_cleared_next or warning.endswith(tuple(f"may still hold chunks of the prompt in {place}" for place in (CPU, DISK)))


def require_pin(results: list[CommandResult]) -> list[CommandResult]:
    """Fails the pins of an engine that has the prompt in none of their locations."""
    if any(map(has_found, results)):
        return results
    return [replace(result, error=result.error or "the engine has not cached the prompt") for result in results]


def has_found(result: CommandResult) -> bool:
    return result.num_tokens > 0 or result.remaining_chunks > 0


async def run(listed: Instances, pattern: str, work: Work) -> CommandResult:
    """Does the work for each engine that matches, and combines the results."""
    if listed.error:
        return CommandResult(error=listed.error)
    engines = select(listed.instances, pattern)
    if not engines:
        return CommandResult(error=f"no engine matches {pattern!r}", code="unknown_instance")
    turns = asyncio.Semaphore(MAX_ENGINES)

    async def run_one(engine: Instance) -> list[CommandResult]:
        async with turns:
            task = asyncio.ensure_future(work(engine))
            try:
                await asyncio.wait([task], timeout=SLOW)
            except asyncio.CancelledError:
                task.cancel()
                raise
        return await task

    results = [result for of_engine in await asyncio.gather(*map(run_one, engines)) for result in of_engine]
    failures = [result for result in results if result.error]
    error = ""
    if failures:
        first, failed = failures[0], {result.instance_id for result in failures}
        error = f"the command failed on {len(failed)} of {len(engines)} engines; {first.instance_id}: {first.error}"
    # One location without the prompt is no reason for a warning.
    is_found = any(map(has_found, results))
    warnings = (w for result in results for w in result.warnings if not (is_found and " did nothing: " in w))
    return CommandResult(
        error=error,
        num_tokens=sum(result.num_tokens for result in results),
        warnings=tuple(dict.fromkeys(warnings)),
        remaining_chunks=sum(result.remaining_chunks for result in results),
        results=tuple(results),
    )
