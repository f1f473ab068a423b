"""Tests which reason an engine gives if LMCache has failed to start."""

import traceback
import unittest
from types import SimpleNamespace
from typing import Any

from kvctrl_lmcache import _refusals
from kvctrl_lmcache._worker import _start


def traceback_of(error: Exception) -> str:
    """Returns the traceback of an error that was raised while an earlier one was being handled."""
    try:
        try:
            raise KeyError("an earlier error")
        except KeyError:
            raise error from error.__context__
    except Exception as caught:
        return "".join(traceback.format_exception(caught))


def connector(reason: str | None, p2p_ports: int = 0, use_mla: bool = False) -> Any:
    """Returns the connector of an engine with two ranks. If there is a reason, LMCache has failed to start."""
    config = SimpleNamespace(
        enable_p2p=bool(p2p_ports),
        p2p_init_ports=[8200] * p2p_ports,
        p2p_lookup_ports=[8300] * p2p_ports,
        get_lmcache_worker_ids=lambda use_mla, ranks: [0] if use_mla else list(range(ranks)),
    )
    metadata = SimpleNamespace(world_size=2, use_mla=use_mla)
    manager = SimpleNamespace(_init_failed=reason is not None, _init_failed_reason=reason or "")
    return SimpleNamespace(config=config, lmcache_engine_metadata=metadata, _manager=manager)


class StartTest(unittest.TestCase):
    def reason(self, failed: Any) -> str:
        with self.assertLogs("kvctrl_lmcache", "ERROR") as logs, self.assertRaises(ValueError) as raised:
            _start.check(failed)
        self.assertEqual(logs.records[0].getMessage(), str(raised.exception))
        return str(raised.exception).partition("has failed to start: ")[2]

    def test_healthy_engine_starts(self) -> None:
        _start.check(connector(None, p2p_ports=2))

    def test_gives_lmcaches_last_error(self) -> None:
        for logged, want in ((traceback_of(OSError("Address already in use")), "OSError: Address already in use"),
                             (traceback_of(ValueError("two\n  lines")), "ValueError: two lines"),
                             ("only a message", "only a message")):
            self.assertEqual(self.reason(connector(logged, p2p_ports=2)), want)

    def test_names_the_statement_of_an_error_without_a_message(self) -> None:
        try:
            assert self.id() is None
        except AssertionError:
            logged = traceback.format_exc()
        self.assertRegex(self.reason(connector(logged)), r"^AssertionError at line \d+ of test_start.py: assert self.id\(\) is None$")

    def test_health_check_fails_while_the_cache_is_paused(self) -> None:
        config = SimpleNamespace(remote_url="redis://user:secret@host")
        engine: Any = SimpleNamespace(is_healthy=lambda: False, _init_failed=False, config=config)
        reason = "paused its cache, because the redis:// store in remote_url is down"
        with self.assertRaisesRegex(RuntimeError, reason) as raised:
            _start.health(lambda _: 0, engine)
        self.assertNotIn("secret", str(raised.exception))
        engine.is_healthy = lambda: True
        self.assertEqual(_start.health(lambda _: -1, engine), -1)

    def test_explains_too_few_p2p_ports(self) -> None:
        logged = traceback_of(IndexError("list index out of range"))
        self.assertIn("list 2 in p2p_init_ports and in p2p_lookup_ports", self.reason(connector(logged, p2p_ports=1)))

    def test_does_not_blame_the_ports_if_only_the_first_rank_needs_them(self) -> None:
        self.assertEqual(self.reason(connector("no memory", p2p_ports=1, use_mla=True)), "no memory")


class UnsafeSettingsTest(unittest.TestCase):
    def check_disaggregation(self, group: SimpleNamespace, enable_pd: bool = True) -> None:
        parent = SimpleNamespace(_kv_cache_config=SimpleNamespace(kv_cache_groups=[group]))
        prefiller: Any = SimpleNamespace(config=SimpleNamespace(enable_pd=enable_pd), _parent=parent)
        _start.check_disaggregation(prefiller)

    def test_refuses_enable_pd_only_if_vllm_frees_blocks(self) -> None:
        def groups(kind: str) -> list[SimpleNamespace]:
            """Returns a group as vLLM describes it before 0.36, and since."""
            spec = type("ModelSpec", (type(f"{kind}Spec", (), {}),), {})()
            return [SimpleNamespace(kv_cache_spec=spec, layer_names=["layer"]),
                    SimpleNamespace(kv_cache_specs={"layer": object()}, manager_cls=type(f"{kind}Manager", (), {}))]

        for group in groups("FullAttention"):
            self.check_disaggregation(group)
        for group in groups("SlidingWindow") + groups("ChunkedLocalAttention"):
            self.check_disaggregation(group, enable_pd=False)
            with self.assertLogs("kvctrl_lmcache", "ERROR"), self.assertRaisesRegex(ValueError, "sliding window.*Remove enable_pd"):
                self.check_disaggregation(group)

    def test_refuses_asynchronous_loading_outside_vllm(self) -> None:
        engine: Any = object()
        config: Any = SimpleNamespace(enable_async_loading=True)
        with self.assertLogs("kvctrl_lmcache", "ERROR"), self.assertRaisesRegex(ValueError, "enable_async_loading gives wrong answers"):
            _refusals.check_engine(lambda *_: self.fail("the engine was created"), engine, config)
