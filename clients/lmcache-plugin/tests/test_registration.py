"""Tests when a worker repeats its registration. The part starts of interop-controller does so with real engines."""

import asyncio
import sys
import unittest
from unittest import mock

from kvctrl_lmcache._hooks import wrap

with mock.patch.dict(sys.modules, msgspec=mock.MagicMock(), zmq=mock.MagicMock()):
    from kvctrl_lmcache._worker import _departure, _registration


class Worker:
    """Its attempts end as the list says."""

    controller_rep_url = "127.0.0.1:8400"

    def __init__(self, *outcomes: str) -> None:
        self.outcomes, self.sockets = list(outcomes), 1
        self.ids: set[object] = set()

    async def _register(self) -> None:
        self.ids.add(_registration.create_message(lambda kvctrl_registration: kvctrl_registration))
        outcome = self.outcomes.pop(0)
        if outcome == "stopped":
            _departure._departed.add(self)
        if outcome == "accepted":
            self.process(None)
        elif outcome != "refused":
            raise TimeoutError

    def _recreate_req_socket(self) -> None:
        self.sockets += 1

    register = wrap(_register, _registration.register)
    process = wrap(lambda worker, response: None, _registration.process_register_response)


class RegistrationTest(unittest.TestCase):
    def run_worker(self, *outcomes: str) -> Worker:
        worker = Worker(*outcomes)
        with mock.patch.multiple(_registration, RETRY_SECONDS=0, REFUSAL_SECONDS=0, _logger=mock.DEFAULT):
            asyncio.run(worker.register())
        return worker

    def test_registers_once_if_that_succeeds(self) -> None:
        worker = self.run_worker("accepted", "accepted")
        self.assertEqual(worker.outcomes, ["accepted"])
        self.assertEqual(worker.sockets, 1)

    def test_repeats_it_on_new_sockets_until_it_succeeds(self) -> None:
        worker = self.run_worker("timeout", "refused", "timeout", "accepted")
        self.assertEqual(worker.outcomes, [])
        self.assertEqual(worker.sockets, 4)

    def test_attempts_share_an_id_that_no_other_worker_has(self) -> None:
        (first,), (second,) = (self.run_worker("timeout", "accepted").ids for _ in range(2))
        self.assertEqual(len({0, first, second}), 3)

    def test_does_not_register_after_its_deregistration(self) -> None:
        self.assertEqual(self.run_worker("timeout", "stopped", "accepted").outcomes, ["accepted"])
