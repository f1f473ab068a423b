"""Lets a request that is deferred in a step keep its slot in the batch. vLLM would give that to a later request, whatever their priorities."""

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass

from .._lmcache import Scheduler, SchedulerOutput


@dataclass
class _Step:
    scheduler: Scheduler
    kept: int = 0


_step: ContextVar[_Step | None] = ContextVar("step", default=None)


def schedule(original: Callable[..., SchedulerOutput], scheduler: Scheduler, *args: object, **kwargs: object) -> SchedulerOutput:
    token = _step.set(step := _Step(scheduler))
    try:
        return original(scheduler, *args, **kwargs)
    finally:
        _step.reset(token)
        if step.kept:
            scheduler.max_num_active_reqs += step.kept


def keep() -> None:
    """Keeps a slot free in the step that is being scheduled."""
    if step := _step.get():
        step.scheduler.max_num_active_reqs -= 1
        step.kept += 1
