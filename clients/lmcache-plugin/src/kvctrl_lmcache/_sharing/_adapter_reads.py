"""Tells _adapters of the two moments at which a request depends on its adapter's files: its lookup, and each of its steps."""

import contextlib
import copy
from collections.abc import Callable, Iterator
from contextvars import ContextVar

from .._cache import _lookups
from .._lmcache import EngineCore, Request, SchedulerOutput, StepMetadata
from . import _generations
from ._tracker import Tracker

_stepping: ContextVar[tuple[Tracker, EngineCore] | None] = ContextVar("stepping", default=None)


@contextlib.contextmanager
def stepping(tracker: Tracker, core: EngineCore) -> Iterator[None]:
    """Surrounds a step of an engine that has adapters."""
    try:
        with _lookups.setting(_stepping, (tracker, core)):
            yield
    finally:
        tracker.adapters.end_step()


def look_up(original: Callable[..., object], connector: object, request: Request, *args: object, **kwargs: object) -> object:
    """vLLM repeats the lookup in each step until the request fits, so only the first one counts."""
    if request.lora_request is not None and not hasattr(request, "kvctrl_was_looked_up") and (step := _stepping.get()):
        tracker, core = step
        request.kvctrl_was_looked_up = True
        tracker.adapters.before_read(request.lora_request, tracker.listener(core))
    return original(connector, request, *args, **kwargs)


def plan_mp_step(original: Callable[..., object], connector: object, output: SchedulerOutput) -> object:
    _check(output)
    return original(connector, output)


def plan_step(original: Callable[..., StepMetadata], connector: object, output: SchedulerOutput) -> StepMetadata:
    """A request that becomes stale only now keeps the load that vLLM counts on, but stores nothing."""
    metadata = original(connector, output)
    stale = _check(output)
    for scheduled in metadata.requests:
        if scheduled.req_id in stale:
            scheduled.save_spec.can_save = False
            scheduled.save_spec.skip_leading_tokens = len(scheduled.token_ids)  # for a producer, which ignores can_save
    return metadata


def _check(output: SchedulerOutput) -> set[str]:
    """Returns the IDs of the step's stale requests with adapters."""
    if not (step := _stepping.get()):
        return set()
    tracker, core = step
    requests = {name: request for name in output.num_scheduled_tokens if (request := core.scheduler.requests[name]).lora_request is not None}
    in_place_last = sorted((request.lora_request for request in requests.values()), key=lambda adapter: adapter.load_inplace)
    adapters = {adapter.lora_int_id: adapter for adapter in in_place_last}
    tracker.adapters.before_step(list(adapters.values()), tracker.listener(core))
    for new in output.scheduled_new_reqs:
        if new.lora_request is not None and new.lora_request.load_inplace:  # The ranks would read the files once more in each step.
            new.lora_request = copy.copy(new.lora_request)
            new.lora_request.load_inplace = False
    return {name for name, request in requests.items() if _generations.is_stale(request)}
