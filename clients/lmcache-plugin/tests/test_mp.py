"""Tests when the blocks of a request are freed, for every order of the MP connector's reports."""

import unittest
from types import SimpleNamespace

from kvctrl_lmcache import _mp
from kvctrl_lmcache._hooks import wrap


class Scheduler:
    """Like vLLM's, it frees the blocks of an ended request at every report, and fails if they are already free."""

    def __init__(self) -> None:
        self.requests = {"request": SimpleNamespace(request_id="request")}

    def _free(self, request: object, delay_free_blocks: bool = False) -> None:
        pass

    def _update(self, reports: SimpleNamespace) -> None:
        for request in *(reports.finished_recving or ()), *(reports.finished_sending or ()):
            del self.requests[request]

    free = wrap(_free, _mp.free_request)
    update = wrap(_update, _mp.update_from_kv_xfer_finished)


class ReportsTest(unittest.TestCase):
    def held_after(self, steps: list[str], is_loading: bool) -> list[bool]:
        scheduler, held = Scheduler(), []
        scheduler.free(scheduler.requests["request"], delay_free_blocks=is_loading)
        for step in steps:
            scheduler.update(SimpleNamespace(finished_recving={"request"} if "load" in step else None,
                                             finished_sending={"request"} if "stores" in step else None))
            held.append(bool(scheduler.requests))
        self.assertEqual(_mp._loading, set())
        return held

    def test_request_that_ends_during_its_load_is_freed_by_that_load(self) -> None:
        for steps, want in [
            (["stores", "", "load"], [True, True, False]),
            (["", "load and stores"], [True, False]),
            (["load", "stores"], [False, False]),
            (["load"], [False]),  # With an unhealthy MP server, the connector omits the other report.
        ]:
            with self.subTest(steps=steps):
                self.assertEqual(self.held_after(steps, is_loading=True), want)

    def test_other_request_is_freed_by_its_stores(self) -> None:
        self.assertEqual(self.held_after(["", "stores"], is_loading=False), [True, False])
