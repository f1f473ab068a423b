"""Tests which requests the scheduler defers for a read, and for how long."""

import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache._peers import _deferral

CHUNK, TIMEOUT_SECONDS = 4, 3
TOKENS = list(range(2 * CHUNK + 1))
DONE, READING = b"\0", b"\1"  # a rank's replies to the scheduler


def request(name: str = "r", **fields: object) -> Any:
    return SimpleNamespace(**{"request_id": name, "lora_request": None, "skip_reading_prefix_cache": False, **fields})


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
        config = SimpleNamespace(kvctrl_reads_peers=True, chunk_size=CHUNK, lookup_timeout_ms=1000 * TIMEOUT_SECONDS)
        connector = mock.Mock(config=config, lookup_client=SimpleNamespace(actual_lookup_client=client))
        deferrals = _deferral.of(connector)
        assert deferrals
        self.deferrals = deferrals

    def start(self, deferred: Any, computed_tokens: int = 0) -> bool:
        return self.deferrals.start(deferred, TOKENS, computed_tokens)

    def test_engine_without_the_setting_has_none(self) -> None:
        self.assertIsNone(_deferral.of(mock.Mock(config=SimpleNamespace())))

    def test_request_waits_for_the_last_rank_and_reads_once(self) -> None:
        self.assertTrue(self.start(request(), computed_tokens=CHUNK + 1))
        self.ranks.assert_called_once_with([["first", "second"], [], "r", '{"kvctrl.read": 1}'])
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
        self.assertFalse(self.start(SimpleNamespace(request_id="of vLLM 0.36", lora_request=None, skip_reading_external_kv=True)))
        self.assertFalse(self.start(request(), computed_tokens=2 * CHUNK))
        self.ranks.assert_not_called()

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
