"""Pins, unpins and deletes, for one instance or for all that match a pattern, in both planes.

kvctrld follows the same rules, and testdata/patterns.json tests them in both.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial

from . import _planes
from ._answers import NoAnswer
from ._ask import Asker
from ._commands import CPU, CommandResult, Commands, Order, read
from ._fleet_engines import DISK, Engines
from ._fleet_servers import ALL_SERVERS, Servers
from ._instances import Instance
from ._pace import Pace, Run, Turn

Job = Callable[[Pace], Awaitable[list[CommandResult]]]  # the work for one instance

ADVICE = {
    "delete": "unless the prompt was deleted before, check its cache_salt, tags and adapter, or run kvctrld diagnose",
    "unpin": "kvctrld pins lists the pins",
}


def has_wildcards(name: str) -> bool:
    return "*" in name or "?" in name


def select(instances: Sequence[Instance], pattern: str) -> list[Instance]:
    """Returns the instance with that ID, or else those that match. Unlike in fnmatch, brackets stand for themselves."""
    expression = re.compile(re.escape(pattern).replace(r"\*", ".*").replace(r"\?", "."), re.DOTALL)
    matching = [instance for instance in instances if expression.fullmatch(instance.instance_id)]
    return [instance for instance in matching if instance.instance_id == pattern] or matching


async def run(commands: Commands, asker: Asker, name: str, order: Order, event_id: str | None, deadline: float) -> CommandResult:
    """Runs an order on the instance with a name, or on those that match it."""
    result = None
    if not has_wildcards(name):
        result = await run_on_engine(Engines(commands, asker, order), name, order, event_id, deadline)
        # The URLs may be those of the other plane, or the name that of an MP server.
        if result.code != "not_found" and (result.code != "unknown_instance" or order.kind != "delete"):
            return result
    try:
        planes = await _planes.find(asker, deadline)
        async with asker.at(planes.engines) as to_engines, asker.at(planes.servers) as to_servers:
            engines = Engines(commands, to_engines, order)
            if result and result.code == "not_found" and planes.engines:
                result = await run_on_engine(engines, name, order, event_id, deadline)
                if result.code != "unknown_instance" or order.kind != "delete":
                    return result
            listed = [] if result else await list_instances(to_engines, deadline)
            all_servers = [] if order.location else await list_instances(to_servers, deadline)
            selected = select([*listed, *all_servers], name)
            if not selected and planes.error:
                raise NoAnswer(planes.error)
            if not selected:
                return CommandResult(error=f"no instance matches {name!r}", code="unknown_instance")
            if selected[0].instance_id == name and selected[0].http_port is None:
                return await run_on_engine(engines, name, order, event_id, deadline)
            if event_id:
                return CommandResult(error=f"ValueError: an event_id applies to one engine, but {name!r} is none")
            names = [server.instance_id for server in selected if server.http_port is not None]
            jobs = await server_jobs(Servers(commands, to_servers, order), names, len(all_servers), order, deadline)
            jobs += [partial(run_on_selected_engine, engines, engine, order) for engine in selected if engine.http_port is None]
            pacer = Run(deadline)
            results = await pacer.gather(jobs)
            if planes.error and not order.location and selected[0].instance_id != name:
                results.append([CommandResult(error=planes.error, instance_id=ALL_SERVERS if planes.engines else "engines")])
            return combine(results, order, pacer.was_interrupted)
    except NoAnswer as e:
        return replace(result, error=f"{result.error}; {e}") if result else CommandResult(error=str(e))
    except (LookupError, TypeError, ValueError) as e:  # The response does not come from kvctrl.
        return CommandResult(error=f"{type(e).__name__}: {e}")


async def list_instances(asker: Asker, deadline: float) -> list[Instance]:
    """A replica that is cut off would omit the newest engines, so it asks for the leader's state."""
    if not asker.urls:
        return []
    return [Instance.read(row) for row in (await read(asker, "/instances?consistency=linearizable", Turn(Run(deadline))))["instances"]]


async def run_on_engine(engines: Engines, name: str, order: Order, event_id: str | None, deadline: float) -> CommandResult:
    """Runs an order on an engine that the caller has named. A pin or an unpin then concerns one location."""
    pace = Pace(deadline)
    if order.kind == "delete":
        return combine([await engines.delete(name, False, pace)], order, pace.was_interrupted)
    default = "" if order.tokens is None else CPU
    return await engines.send(f"/{order.kind}", name, order.location or default, pace, event_id)


async def run_on_selected_engine(engines: Engines, engine: Instance, order: Order, pace: Pace) -> list[CommandResult]:
    """An engine that has left takes its cache with it, so that is no failure, unless its disk can bring back what the order
    removes."""
    results = await engines.run(engine, pace)
    if any(result.code == "unknown_instance" for result in results) and (order.kind == "pin" or DISK not in engine.chunks):
        return [CommandResult(instance_id=engine.instance_id, warnings=(f"engine {engine.instance_id!r} has left the cluster",))]
    return results


async def server_jobs(servers: Servers, names: list[str], registered: int, order: Order, deadline: float) -> list[Job]:
    """Returns a delete for each of the named servers, or the one change of the pins that all servers share."""
    if not names:
        return []
    if order.kind == "delete":
        models = await servers.stored_models(Turn(Run(deadline)))
        error = "" if models else await servers.name_error(Turn(Run(deadline)))
        return [partial(servers.delete, name, models, error) for name in names]
    change = servers.pin if order.kind == "pin" else servers.unpin_all if order.tokens is None else servers.unpin

    async def job(pace: Pace) -> list[CommandResult]:
        try:
            if len(names) < registered:
                advice = "use '*', or a pattern that matches only engines"
                raise NoAnswer(f"a pin applies to all MP servers, but the name matches only {len(names)} of {registered}; {advice}")
            result = await change(pace)
        except NoAnswer as e:
            result = CommandResult(error=str(e))
        return [replace(result, instance_id=ALL_SERVERS, location="l2")]

    return [job]


def combine(by_instance: list[list[CommandResult]], order: Order, was_interrupted: bool) -> CommandResult:
    results = [result for of_instance in by_instance for result in of_instance]
    total = CommandResult(
        num_tokens=sum(result.num_tokens for result in results),
        num_keys=sum(result.num_keys for result in results),
        warnings=tuple(dict.fromkeys(warning for result in results for warning in result.warnings)),
        remaining_chunks=sum(result.remaining_chunks for result in results),
        results=tuple(results),
    )
    if failures := [result for result in results if result.error]:
        first, failed = failures[0], {result.instance_id for result in failures}
        error = f"the command failed on {len(failed)} of {len(by_instance)} instances; {first.instance_id}: {first.error}"
        return replace(total, error=error, code=first.code if len(by_instance) == 1 else "")
    if total.num_tokens or total.num_keys or order.tokens is None:
        return total
    if order.kind == "pin":
        return replace(total, error="pinned nothing; every engine has left the cluster")
    doubt = ", unless an attempt that a change of leader interrupted has done so" if was_interrupted else ""
    nothing = "deleted nothing" if order.kind == "delete" else "unpinned nothing"
    return replace(total, warnings=(*total.warnings, f"{nothing}{doubt}; {ADVICE[order.kind]}"))
