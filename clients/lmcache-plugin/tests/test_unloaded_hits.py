"""Tests what the connectors remember of a hit that vLLM does not load."""

import unittest
from typing import Any, NamedTuple
from unittest import mock

from kvctrl_lmcache import _unloaded_hits


class Load(NamedTuple):
    vllm_cached_tokens: int
    lmcache_cached_tokens: int
    can_load: bool


class ResumedRequestTest(unittest.TestCase):
    def test_load_describes_the_tokens_that_vllm_has(self) -> None:
        for name, found, computed, want in (
                ("a loaded hit", Load(64, 512, True), 512, Load(64, 512, True)),
                ("a short hit", Load(64, 512, False), 64, Load(64, 64, False)),
                ("a hit that vLLM has too", Load(544, 512, False), 544, Load(544, 512, False)),
                ("another connector's hit", Load(0, 256, False), 700, Load(700, 256, False)),
                ("no lookup", None, 64, Load(64, 0, False))):
            with self.subTest(name):
                waiting = Load(0, 512, False)
                connector = mock.Mock(load_specs={"waiting": waiting} | ({"resumed": found} if found else {}),
                                      _unfinished_requests={"resumed": mock.Mock(num_computed_tokens=computed)})
                output = mock.Mock(scheduled_cached_reqs=mock.Mock(resumed_req_ids={"resumed"}))
                load_spec: Any = Load
                _unloaded_hits.describe_resumed_requests(load_spec, mock.Mock(), connector, output)
                self.assertEqual(connector.load_specs, {"waiting": waiting, "resumed": want})


class MPHitTest(unittest.TestCase):
    def test_counts_only_a_hit_that_is_loaded(self) -> None:
        for name, state, loaded, want in ("loaded", "PREFETCHING", 448, 512), ("skipped", "PREFETCHING", 0, 64), ("after its load", "READY", 0, 512):
            with self.subTest(name):
                tracker = mock.Mock(num_vllm_hit_tokens=64, num_lmcache_hit_tokens=512)
                tracker.state.name = state
                _unloaded_hits.forget_mp_hit(mock.Mock(), mock.Mock(request_trackers={"a": tracker}), mock.Mock(request_id="a"), None, loaded)
                self.assertEqual(tracker.num_lmcache_hit_tokens, want)
