"""Tests the report that the requests of kvctrld verify get."""

import unittest
from types import SimpleNamespace
from typing import cast
from unittest import mock

from kvctrl_lmcache import _verify
from kvctrl_lmcache._lmcache import Request


def respond(salt: str | None, loaded: int | None = None, parameters: dict[str, object] | None = None, **config: object) -> object:
    """Returns the kv_transfer_params of a response. Only an in-process connector records a load."""
    request = cast(Request, SimpleNamespace(cache_salt=salt))
    if loaded is not None:
        connector = mock.Mock(config=SimpleNamespace(lmcache_instance_id="vllm-a", **config))
        _verify.update_state_after_alloc(mock.Mock(), connector, request, loaded)
    _, response_parameters = _verify.connector_finished(lambda *_: (False, parameters), mock.Mock(), request)
    return response_parameters


class ReportTest(unittest.TestCase):
    def test_in_process_engine_reports_its_load(self) -> None:
        report = {"process": _verify._process, "instance_id": "vllm-a", "loaded_tokens": 512}
        self.assertEqual(respond("kvctrl-verify.1", loaded=512), {"kvctrl_verify": report})

    def test_engine_says_that_it_reads_from_peers(self) -> None:
        report = {"process": _verify._process, "instance_id": "vllm-a", "loaded_tokens": 0, "reads_peers": True}
        self.assertEqual(respond("kvctrl-verify.1", loaded=0, kvctrl_reads_peers=True), {"kvctrl_verify": report})

    def test_connector_keeps_its_own_parameters(self) -> None:
        self.assertEqual(respond("kvctrl-verify", parameters={"cached_token_stats": {}}),
                         {"cached_token_stats": {}, "kvctrl_verify": {"process": _verify._process}})

    def test_other_requests_get_no_report(self) -> None:
        for salt in None, "alice", "kvctrl-verify-1":
            self.assertIsNone(respond(salt, loaded=512))
