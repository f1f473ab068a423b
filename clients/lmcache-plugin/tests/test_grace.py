"""Tests which engines get time to deregister. interop/in_process/steps_scaling.py tests the deregistration itself."""

import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

from kvctrl_lmcache import _activation, _refusals, _upstream
from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._patches import When
from kvctrl_lmcache._worker import _grace


def timeout_after_start(transfer: dict[str, Any] | None, requested: float | None) -> Any:
    """Starts an engine in a stand-in for vLLM, and returns the time that its processes get to stop."""
    timeouts: list[float | None] = []
    vllm = SimpleNamespace(shutdown=lambda processes, timeout=None: timeouts.append(timeout))
    with (mock.patch.dict("sys.modules", {_upstream.module_of("engine_utils"): vllm}),
          mock.patch.multiple(_activation, _reached=When(0), _applied=set()),
          mock.patch.object(_refusals, "unsupported_release", return_value=None)):
        wrap(lambda vllm_config: None, _grace.launch)(vllm_config=SimpleNamespace(kv_transfer_config=transfer and SimpleNamespace(**transfer)))
    vllm.shutdown([], timeout=requested)
    return timeouts[0]


class GraceTest(unittest.TestCase):
    def test_in_process_engines_get_time(self) -> None:
        inner = {"connectors": [{"kv_connector": "NixlConnector"}, {"kv_connector": "LMCacheConnectorV1"}]}
        for transfer in ({"kv_connector": "LMCacheConnectorV1"}, {"kv_connector": "LMCacheConnectorV1Dynamic"},
                         {"kv_connector": "MultiConnector", "kv_connector_extra_config": inner}):
            self.assertEqual(timeout_after_start(dict(transfer), 0), _grace.GRACE_SECONDS, transfer)

    def test_other_engines_do_not(self) -> None:
        for transfer in None, {"kv_connector": "LMCacheMPConnector", "kv_connector_extra_config": {}}:
            self.assertEqual(timeout_after_start(transfer, 0), 0, transfer)

    def test_other_timeouts_stay(self) -> None:
        for timeout in None, 1, 60:
            self.assertEqual(timeout_after_start({"kv_connector": "LMCacheConnectorV1"}, timeout), timeout)
