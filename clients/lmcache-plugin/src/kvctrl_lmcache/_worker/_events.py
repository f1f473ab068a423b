"""Lets the threads that batch a rank's events sleep. LMCache wakes each of them 100 times a second, which takes 1% of a core."""

import threading
from collections.abc import Callable
from typing import cast

from .._lmcache import EventSender


class _Condition(threading.Condition):
    """If the sender's queue is still empty after the usual wait, it goes on waiting until the next event, or until the sender is closed."""

    def __init__(self, sender: EventSender) -> None:
        super().__init__()
        self._sender = sender
        self.is_idle = False

    def wait(self, timeout: float | None = None) -> bool:
        is_notified = super().wait(timeout)
        if self._sender.running and self._sender.message_queue.empty():
            self.is_idle = True
            is_notified = super().wait()
            self.is_idle = False
        return is_notified


def start_sender(original: Callable[..., None], sender: EventSender) -> None:
    sender.cv = _Condition(sender)
    original(sender)


def add_event(original: Callable[..., None], sender: EventSender, *args: object, **kwargs: object) -> None:
    original(sender, *args, **kwargs)
    with sender.cv:
        if cast(_Condition, sender.cv).is_idle:
            sender.cv.notify()
