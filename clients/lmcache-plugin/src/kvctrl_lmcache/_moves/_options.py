"""What kvctrl adds to a move. LMCache drops these fields before it calls the engine, so the command socket keeps them here."""

from contextvars import ContextVar
from dataclasses import dataclass


@dataclass
class Options:
    kvctrl_destination_instance: str = ""
    kvctrl_destination_worker: int = 0
    kvctrl_prompt: str = ""  # the digest of the whole prompt, of which a delete has only the tokens that were copied


_running: ContextVar[Options] = ContextVar("move")


def remember(options: Options) -> None:
    _running.set(options)


def of_running_move() -> Options:
    return _running.get(Options())
