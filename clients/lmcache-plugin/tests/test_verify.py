"""Tests the report that the requests of kvctrld verify get."""

import unittest
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from kvctrl_lmcache import _verify
from kvctrl_lmcache._lmcache import Request


def respond(salt: str | None, loaded: int | None = None, parameters: dict[str, object] | None = None, **config: object) -> Any:
    """Returns the kv_transfer_params of a response. Only an in-process connector records a load."""
    request = cast(Request, SimpleNamespace(cache_salt=salt))
    if loaded is not None:
        settings = SimpleNamespace(**{"lmcache_instance_id": "vllm-a", "priority_limit": None, "enable_pd": False, **config})
        connector = mock.Mock(config=settings, kv_role=config.get("kv_role", "kv_both"), force_skip_save=config.get("force_skip_save", False))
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

    def test_engine_names_a_setting_that_keeps_it_from_storing(self) -> None:
        cases: list[tuple[dict[str, Any], str | None]] = [
            ({"kv_role": "kv_consumer"}, "kv_role kv_consumer"), ({"force_skip_save": True}, "LMCACHE_FORCE_SKIP_SAVE"),
            ({"enable_pd": True}, "enable_pd"), ({"priority_limit": -1}, "a negative priority_limit"),
            ({"kv_role": "kv_producer", "priority_limit": 0}, None)]
        for config, want in cases:
            self.assertEqual(respond("kvctrl-verify", loaded=0, **config)["kvctrl_verify"].get("no_stores"), want)

    def test_mp_engine_does_too(self) -> None:
        for can_store, is_lazy, want in (False, False, "kv_role kv_consumer"), (True, True, "lmcache.mp.lazy_offload"), (True, False, None):
            request: Any = SimpleNamespace(cache_salt="kvctrl-verify")
            _verify.update_mp_state_after_alloc(mock.Mock(), mock.Mock(_can_store=can_store, lazy_offload=is_lazy), request)
            response: Any = _verify.connector_finished(lambda *_: (False, None), mock.Mock(), request)[1]
            self.assertEqual(response["kvctrl_verify"].get("no_stores"), want)

    def test_connector_keeps_its_own_parameters(self) -> None:
        self.assertEqual(respond("kvctrl-verify", parameters={"cached_token_stats": {}}),
                         {"cached_token_stats": {}, "kvctrl_verify": {"process": _verify._process}})

    def test_other_requests_get_no_report(self) -> None:
        for salt in None, "alice", "kvctrl-verify-1":
            self.assertIsNone(respond(salt, loaded=512))
