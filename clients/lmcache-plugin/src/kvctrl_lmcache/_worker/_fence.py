"""Rejects the commands that are meant for another engine, or that come from a deposed leader.

LMCache's commands name neither their recipient nor their sender, so kvctrl adds both. A command without these fields, as from an
older release or from LMCache's own controller, is always accepted.
"""

from asyncio import TimerHandle
from dataclasses import dataclass

from .._lmcache import Worker

# How long a term is remembered. A deposed leader's request arrives within 5 s, and a new or restored cluster starts at a lower term.
TERM_SECONDS = 15


@dataclass(frozen=True)
class Name:
    """The name under which a worker has registered."""

    instance: str
    worker: int

    def __str__(self) -> str:
        return f'"{self.instance}"/{self.worker}'

    def excludes(self, worker: Worker) -> bool:
        """Reports whether this is the name of another worker. An empty name excludes none."""
        return bool(self.instance) and self != name_of(worker)


@dataclass
class Fields:
    """What kvctrl adds to a command."""

    kvctrl_instance: str = ""
    kvctrl_worker: int = 0
    kvctrl_term: int = 0  # 0 in the requests that change nothing, which any replica may send


class RejectionError(Exception):
    def __init__(self, reason: str) -> None:
        # kvctrl matches "the command was fenced off", so do not reword it.
        super().__init__(f"the command was fenced off: {reason}")


class Fence:
    """The fence of one worker, which runs one command at a time. Its methods must be called in the worker's event loop."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._term = 0
        self._seconds_left = 0  # until the term is forgotten
        self._timer: TimerHandle | None = None

    def admit(self, command: Fields) -> None:
        """Raises an error unless the command may run. The caller must call finish before it admits the next one."""
        if Name(command.kvctrl_instance, command.kvctrl_worker).excludes(self._worker):
            raise RejectionError(f"its address now belongs to worker {name_of(self._worker)}")
        if not command.kvctrl_term:
            return
        if command.kvctrl_term < self._term and self._seconds_left:
            raise RejectionError(f"it is from term {command.kvctrl_term}, and the worker has just obeyed the leader of term {self._term}; "
                                 f"if this cluster is new or restored, send it again in {self._seconds_left} s")
        if self._timer:
            self._timer.cancel()
        self._term, self._seconds_left, self._timer = command.kvctrl_term, TERM_SECONDS, None

    def finish(self) -> None:
        """Starts or continues the countdown of the term.

        It counts the timer's ticks instead of reading the clock, because a late request may wait in the socket while the engine is frozen.
        """
        if self._seconds_left and self._timer is None:
            self._timer = self._worker.loop.call_later(1, self._tick)

    def _tick(self) -> None:
        self._seconds_left -= 1
        self._timer = None
        self.finish()


def name_of(worker: Worker) -> Name:
    return Name(worker.lmcache_instance_id, worker.worker_id)
