"""Tests which engines get time to deregister. interop/in_process/steps_scaling.py tests the deregistration itself."""

import unittest
from types import ModuleType, SimpleNamespace
from typing import Any

from kvctrl_lmcache._worker import _grace


def timeout_after_start(transfer: dict[str, Any] | None, requested: float | None) -> Any:
    """Starts an engine in a stand-in for vLLM, and returns the time that its processes get to stop."""
    timeouts: list[float | None] = []

    class Manager:
        def __init__(self, vllm_config: object) -> None:
            pass

    vllm: Any = ModuleType(_grace.MODULE)
    vllm.CoreEngineProcManager, vllm.shutdown = Manager, lambda processes, timeout=None: timeouts.append(timeout)
    _grace.watch(vllm)
    Manager(vllm_config=SimpleNamespace(kv_transfer_config=transfer and SimpleNamespace(**transfer)))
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
