"""Tests which requests the scheduler defers for a read, and for how long."""

import itertools
import json
import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._peers import _deferral

CHUNK, TIMEOUT_SECONDS = 4, 3
TOKENS = list(range(2 * CHUNK + 1))
DONE, READING = b"\0", b"\1"  # a rank's replies to the scheduler


def request(name: str = "r", **fields: object) -> Any:
    defaults = {"lora_request": None, "skip_reading_prefix_cache": False, "kv_transfer_params": None, "num_tokens": len(TOKENS), "priority": 0}
    return SimpleNamespace(request_id=name, **defaults | fields)


class DeferralTest(unittest.TestCase):
    def setUp(self) -> None:
        self.clock = SimpleNamespace(monotonic=mock.Mock(return_value=100))
        patch = mock.patch.object(_deferral, "time", self.clock)
        patch.start()
        self.addCleanup(patch.stop)
        client = mock.Mock(spec=["token_database", "transport"])
        client.token_database.process_tokens.return_value = [
            (0, CHUNK, "first"),
            (CHUNK, 2 * CHUNK, "second"),
            (2 * CHUNK, len(TOKENS), "partial"),
        ]
        self.ranks = client.transport.send_and_recv_all  # It returns the reply of each of the two ranks.
        self.ranks.return_value = [DONE, READING]
        self.client = client
        self.configure()

    def configure(self, minimum: int = 0, priority_limit: int | None = None, **attributes: object) -> None:
        config = SimpleNamespace(kvctrl_reads_peers=True, chunk_size=CHUNK, lookup_timeout_ms=1000 * TIMEOUT_SECONDS,
                                 min_retrieve_tokens=minimum, priority_limit=priority_limit)
        connector = mock.Mock(config=config, lookup_client=SimpleNamespace(actual_lookup_client=self.client),
                              kv_role="kv_both", force_skip_save=False, _max_tokens_per_load=0)
        connector.configure_mock(**attributes)
        deferrals = _deferral.of(connector)
        assert deferrals
        self.deferrals = deferrals

    def start(self, deferred: Any, computed_tokens: int = 0) -> bool:
        return self.deferrals.start(deferred, TOKENS, computed_tokens)

    def test_engine_without_the_setting_has_none(self) -> None:
        self.assertIsNone(_deferral.of(mock.Mock(config=SimpleNamespace())))

    def test_request_waits_for_the_last_rank_and_reads_once(self) -> None:
        self.assertTrue(self.start(request(), computed_tokens=CHUNK + 1))
        self.ranks.assert_called_once_with([["first", "second"], [], "r", '{"kvctrl.read": 1, "lmcache.skip_save": false}'])
        self.assertTrue(self.deferrals.is_waiting(request()))
        self.ranks.return_value = [DONE, DONE]
        self.assertFalse(self.deferrals.is_waiting(request()))
        self.ranks.return_value = [READING, READING]
        self.assertFalse(self.start(request()))
        self.assertTrue(self.start(request()), "after a preemption, it may read again")

    def test_wait_ends_at_the_timeout(self) -> None:
        self.start(request())
        self.clock.monotonic.return_value += TIMEOUT_SECONDS
        self.assertIs(self.deferrals.is_waiting(request()), False)
        self.assertIs(self.start(request()), False)

    def test_silent_ranks_defer_nothing(self) -> None:
        self.ranks.return_value = []
        self.assertFalse(self.start(request()))

    def test_requests_that_do_not_read(self) -> None:
        self.assertFalse(self.start(request(lora_request=object())))
        self.assertFalse(self.start(request(skip_reading_prefix_cache=True)))
        self.assertFalse(self.start(request("of vLLM 0.36", skip_reading_external_kv=True)))
        self.assertFalse(self.start(request(kv_transfer_params={"do_remote_prefill": True})))
        self.assertFalse(self.start(request(), computed_tokens=2 * CHUNK))
        self.ranks.assert_not_called()

    def test_reads_exactly_the_prefixes_that_lmcache_would_load(self) -> None:
        for minimum, computed, length in itertools.product(range(10), range(9), (2 * CHUNK, 2 * CHUNK + 1)):
            with self.subTest(minimum=minimum, computed=computed, length=length):
                self.configure(minimum)
                loaded = [chunks for chunks in (1, 2) if min(chunks * CHUNK, length - 1) - computed >= max(minimum, 1)]
                self.assertEqual(self.deferrals.start(request(num_tokens=length), TOKENS[:length], computed), bool(loaded))
                if loaded:
                    self.assertEqual(self.sent(_deferral.READ), loaded[0] - 1)

    def test_reads_no_more_than_one_load_takes(self) -> None:
        self.configure(_max_tokens_per_load=CHUNK)
        self.start(request())
        self.assertEqual(self.ranks.call_args.args[0][0], ["first"])

    def test_read_is_stored_only_if_the_request_would_be(self) -> None:
        cases: list[tuple[dict[str, Any], dict[str, object], bool]] = [
            ({"priority_limit": 1}, {"priority": 1}, False),
            ({"priority_limit": 1}, {"priority": 2}, True),
            ({"kv_role": "kv_consumer"}, {}, True),
            ({"force_skip_save": True}, {}, True),
            ({}, {"kv_transfer_params": {"lmcache.skip_save": "1"}}, True),
        ]
        for settings, fields, want in cases:
            with self.subTest(settings=settings, fields=fields):
                self.configure(**settings)
                self.start(request("r", **fields))
                self.assertIs(self.sent(_deferral.SKIP_SAVE), want)

    def sent(self, parameter: str) -> object:
        return json.loads(self.ranks.call_args.args[0][-1])[parameter]

    def test_aborted_requests_neither_block_others_nor_pile_up(self) -> None:
        started = [self.start(request(str(number))) for number in range(_deferral.MAX_DEFERRED + 1)]
        self.assertEqual(started, _deferral.MAX_DEFERRED * [True] + [False])
        self.clock.monotonic.return_value += TIMEOUT_SECONDS
        self.assertTrue(self.start(request("later")))
        self.clock.monotonic.return_value += TIMEOUT_SECONDS + _deferral.FORGET_SECONDS
        self.start(request("last"))
        self.assertEqual(list(self.deferrals._deadlines), ["last"])


if __name__ == "__main__":
    unittest.main()
