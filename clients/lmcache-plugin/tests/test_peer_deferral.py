"""Tests which requests the scheduler defers for a read, and for how long."""

import itertools
import json
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._cache import _notes
from kvctrl_lmcache._peers import _deferral, _slots

CHUNK, TIMEOUT_SECONDS = 4, 3
TOKENS = list(range(2 * CHUNK + 1))


def request(name: str = "r", **fields: object) -> Any:
    defaults = {"lora_request": None, "skip_reading_prefix_cache": False, "kv_transfer_params": None, "num_tokens": len(TOKENS), "priority": 0}
    return SimpleNamespace(request_id=name, **defaults | fields)


class DeferralTest(unittest.TestCase):
    def setUp(self) -> None:
        self.clock = SimpleNamespace(monotonic=mock.Mock(return_value=100))
        patch = mock.patch.object(_deferral, "time", self.clock)
        patch.start()
        self.addCleanup(patch.stop)
        self.client = mock.Mock(spec=["clear_lookup_status", "transport"])
        self.polls = self.client.transport.send_and_recv_all
        self.polls.side_effect = lambda message: _notes.receive_notes(self.respond, None, message)
        self.ranks: list[_notes.Notes] = []  # what each answers to a poll
        self.configure()

    def respond(self, *_: object) -> list[bytes]:
        return [bytes(4) + _notes.SEPARATOR + json.dumps(notes).encode() for notes in self.ranks]

    def configure(self, minimum: int = 0, priority_limit: int | None = None, **attributes: object) -> None:
        config = SimpleNamespace(kvctrl_reads_peers=True, chunk_size=CHUNK, lookup_timeout_ms=1000 * TIMEOUT_SECONDS,
                                 min_retrieve_tokens=minimum, priority_limit=priority_limit)
        connector = mock.Mock(config=config, lookup_client=SimpleNamespace(actual_lookup_client=self.client),
                              kv_role="kv_both", force_skip_save=False, _max_tokens_per_load=0)
        connector.configure_mock(**attributes)
        deferrals = _deferral.of(connector)
        assert deferrals
        self.deferrals = deferrals

    def plan(self, deferred: Any, computed_tokens: int = 0, length: int = len(TOKENS)) -> Any:
        return self.deferrals.plan(deferred, TOKENS[:length], computed_tokens).get(_deferral.READ)

    def start(self, deferred: Any, computed_tokens: int = 0, hit: int = 0) -> bool:
        """Looks a request up. If that asks for a read, the second of two ranks starts one."""
        notes = [{}, {_deferral.READING: [deferred.request_id]}] if self.plan(deferred, computed_tokens) else []
        return self.deferrals.defer(deferred, hit, notes)

    def test_engine_without_the_setting_has_none(self) -> None:
        self.assertIsNone(_deferral.of(mock.Mock(config=SimpleNamespace())))

    def test_request_waits_for_the_last_rank_and_reads_once(self) -> None:
        self.assertTrue(self.start(deferred := request()))
        self.polls.assert_not_called()
        self.ranks = [{_deferral.DELIVERED: ["r"]}, {_deferral.READING: ["r"]}]
        self.assertTrue(self.deferrals.is_waiting(deferred))
        self.ranks = [{}, {}]
        self.assertFalse(self.deferrals.is_waiting(deferred))
        self.client.clear_lookup_status.assert_called_once_with("r")
        self.assertFalse(self.start(deferred))
        self.assertTrue(self.start(deferred), "after a preemption, it may read again")

    def test_miss_and_silent_ranks_end_the_wait_without_another_lookup(self) -> None:
        for responding in 2, 0:
            self.ranks = [{} for _ in range(responding)]
            self.start(deferred := request())
            self.assertFalse(self.deferrals.is_waiting(deferred))
        self.client.clear_lookup_status.assert_not_called()

    def test_a_hit_is_looked_up_again_because_the_rank_has_released_it(self) -> None:
        self.start(deferred := request(), hit=CHUNK)
        self.assertFalse(self.deferrals.is_waiting(deferred))
        self.client.clear_lookup_status.assert_called_once_with("r")
        self.assertFalse(self.start(deferred))

    def test_request_keeps_its_slot_while_kvctrl_answers_but_not_during_a_transfer(self) -> None:
        scheduler, deferred = SimpleNamespace(max_num_active_reqs=3), request()
        self.ranks = [{_deferral.READING: ["r"]}]

        def slots_after(examine: Any) -> Any:
            slots = _slots.schedule(lambda _: examine(deferred) and scheduler.max_num_active_reqs, scheduler)
            self.assertEqual(scheduler.max_num_active_reqs, 3)
            return slots

        self.assertEqual([slots_after(self.start), slots_after(self.deferrals.is_waiting)], [2, 2])
        self.clock.monotonic.return_value += _deferral.KEEP_SLOT_SECONDS
        self.assertEqual(slots_after(self.deferrals.is_waiting), 3)

    def test_a_step_has_one_poll_however_many_requests_wait_end_or_arrive(self) -> None:
        waiting: list[Any] = []
        for step in range(1, 3 * _deferral.MAX_DEFERRED):
            self.polls.reset_mock()
            reading = waiting[step % 3 == 0:]
            self.ranks = [{_deferral.READING: [each.request_id for each in reading]}]
            self.assertEqual([each for each in waiting if self.deferrals.is_waiting(each)], reading)
            self.assertEqual(self.polls.call_count, min(len(waiting), 1))
            waiting = [*reading, new] if self.start(new := request(str(step))) else reading
        self.assertEqual(len(waiting), _deferral.MAX_DEFERRED)

    def test_scheduler_passes_over_a_request_only_while_it_waits(self) -> None:
        def is_ready(each: Any) -> bool:
            return _deferral.skip_waiting(lambda *_: True, mock.Mock(), each)

        self.start(deferred := request())
        self.ranks = [{_deferral.READING: ["r"]}]
        self.assertEqual((is_ready(deferred), is_ready(request("other"))), (False, True))
        self.ranks = [{}]
        self.assertEqual((is_ready(deferred), self.deferrals.is_waiting(deferred), self.polls.call_count), (True, False, 2))

    def test_wait_ends_at_the_timeout(self) -> None:
        self.start(deferred := request())
        self.clock.monotonic.return_value += TIMEOUT_SECONDS
        self.assertIs(self.deferrals.is_waiting(deferred), False)
        self.assertIs(self.start(deferred), False)

    def test_requests_that_do_not_read(self) -> None:
        self.assertFalse(self.start(request(lora_request=object())))
        self.assertFalse(self.start(request(skip_reading_prefix_cache=True)))
        self.assertFalse(self.start(request("of vLLM 0.36", skip_reading_external_kv=True)))
        self.assertFalse(self.start(request(kv_transfer_params={"do_remote_prefill": True})))
        self.assertFalse(self.start(request(), computed_tokens=2 * CHUNK))

    def test_reads_exactly_the_prefixes_that_lmcache_would_load(self) -> None:
        for minimum, computed, length in itertools.product(range(10), range(9), (2 * CHUNK, 2 * CHUNK + 1)):
            with self.subTest(minimum=minimum, computed=computed, length=length):
                self.configure(minimum)
                loaded = [chunks for chunks in (1, 2) if min(chunks * CHUNK, length - 1) - computed >= max(minimum, 1)]
                plan = self.plan(request(num_tokens=length), computed, length)
                self.assertEqual(plan and plan["known"], loaded[0] - 1 if loaded else None)

    def test_reads_no_more_than_one_load_takes(self) -> None:
        self.configure(_max_tokens_per_load=CHUNK)
        self.assertEqual(self.plan(request())["wanted"], 1)

    def test_read_is_stored_only_if_the_request_would_be(self) -> None:
        cases: list[tuple[dict[str, Any], dict[str, object], bool]] = [
            ({"priority_limit": 1}, {"priority": 1}, False),
            ({"priority_limit": 1}, {"priority": 2}, True),
            ({"kv_role": "kv_consumer"}, {}, True),
            ({"force_skip_save": True}, {}, True),
            ({}, {"kv_transfer_params": {"lmcache.skip_save": "1"}}, True),
        ]
        for settings, fields, is_skipped in cases:
            with self.subTest(settings=settings, fields=fields):
                self.configure(**settings)
                self.assertIs(self.plan(request("r", **fields))["may_store"], not is_skipped)

    def test_aborted_requests_neither_block_others_nor_pile_up(self) -> None:
        started = [self.start(request(str(number))) for number in range(_deferral.MAX_DEFERRED + 1)]
        self.assertEqual(started, _deferral.MAX_DEFERRED * [True] + [False])
        self.clock.monotonic.return_value += TIMEOUT_SECONDS
        self.assertTrue(self.start(request("later")))
        self.assertEqual(list(self.deferrals._reading), ["later"])


if __name__ == "__main__":
    unittest.main()
