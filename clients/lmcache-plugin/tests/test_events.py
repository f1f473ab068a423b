"""Tests that the sender of events sleeps while it has none, and still sends each one."""

import queue
import threading
import unittest
from typing import Any

from kvctrl_lmcache._worker import _events

PATIENT = 60


class Sender:
    """Like LMCache's sender, it polls its queue, and an event does not notify it."""

    cv: Any

    def __init__(self) -> None:
        self.running = True
        self.message_queue: queue.Queue[object] = queue.Queue()
        self.sent: queue.Queue[object] = queue.Queue()
        self.polls = 0
        self.thread = threading.Thread(target=self._run, daemon=True)
        _events.start_sender(lambda _: self.thread.start(), self)

    def _run(self) -> None:
        while self.running:
            with self.cv:
                self.cv.wait(timeout=0)
                self.polls += 1
            while not self.message_queue.empty():
                self.sent.put(self.message_queue.get())

    def add_kv_op(self, op_type: object, key: int) -> None:
        _events.add_event(lambda _: self.message_queue.put(key), self)

    def close(self) -> None:
        self.running = False
        with self.cv:
            self.cv.notify()
        self.thread.join(PATIENT)


class EventsTest(unittest.TestCase):
    def test_sender_wakes_only_for_events_and_for_its_end(self) -> None:
        for count in 0, 1, 200:
            sender = Sender()
            for key in range(count):
                sender.add_kv_op("admit", key)
                self.assertEqual(sender.sent.get(timeout=PATIENT), key)
            sender.close()
            self.assertFalse(sender.thread.is_alive())
            self.assertLessEqual(sender.polls, 2 * count + 1)  # The poll that sends an event can precede its notification.


if __name__ == "__main__":
    unittest.main()
