"""Runs LMCache's real transfer context with the engine plugin, where only a GPU would reach these paths. It runs in vLLM's environment."""

import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

import lmcache_names

from kvctrl_lmcache import _repairs, _upstream
from kvctrl_lmcache._patches import Wrap

TARGETS = "LMCacheDrivenTransferContext.flush_inflight_stores", "LMCacheDrivenTransferContext.register", "LMCacheMPConnector.register_kv_caches"


class Hang(BaseException):
    """Stands for a wait that never ends."""


class ContextTest(unittest.TestCase):
    def setUp(self) -> None:
        self.context = _upstream.get("LMCacheDrivenTransferContext")(1, mock.Mock())

    def repair(self) -> None:
        for patch in (patch for repair in _repairs.REPAIRS for patch in repair.patches if patch.target in TARGETS and isinstance(patch, Wrap)):
            self.enterContext(mock.patch.object(_upstream.get(patch.owner), patch.attribute, _upstream.get(patch.target)))
            patch.apply()

    def preempt_after_death(self) -> None:
        """The server has queued a store and responded, but never records the event at its end."""
        events = mock.Mock(query_event=lambda _: False, synchronize_event=mock.Mock(side_effect=Hang))
        response = lmcache_names.futures().MessagingFuture()
        response.set_result((b"event", True))
        self.context._device, self.context._event_backend, self.context._req_client.store.return_value = "cpu", events, response
        self.context.submit_store("request", None, {}, [[1]], object(), 1)
        self.context.flush_inflight_stores()

    def test_preemption_does_not_wait_for_a_dead_server(self) -> None:
        self.assertRaises(Hang, self.preempt_after_death)
        self.repair()
        self.preempt_after_death()

    def test_sleep_mode_is_refused_before_the_memory_is_shared(self) -> None:
        def register(has_sleep_mode: bool, context: Any) -> None:
            connector = SimpleNamespace(_vllm_config=SimpleNamespace(model_config=SimpleNamespace(enable_sleep_mode=has_sleep_mode)), context=context)
            _upstream.get("LMCacheMPConnector.register_kv_caches")(connector, {})

        with (mock.patch.object(_upstream.get("LMCacheMPConnector"), "register_kv_caches", lambda connector, _: connector.context.register()),
              mock.patch.object(type(self.context), "register") as share):
            self.repair()
            with self.assertLogs("kvctrl_lmcache", "ERROR"):
                self.assertRaisesRegex(ValueError, "Remove --enable-sleep-mode", register, True, self.context)
            share.assert_not_called()
            register(True, mock.Mock())  # The rank copies the blocks itself.
            register(False, self.context)
            share.assert_called_once()
            self.doCleanups()
