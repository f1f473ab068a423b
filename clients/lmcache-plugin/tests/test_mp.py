"""Tests which caches the MP connector refuses, and when it frees the blocks of a request, for every order of its reports."""

import unittest
from types import SimpleNamespace
from typing import Any, cast

from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._mp import _mp_connector


class Scheduler:
    """Like vLLM's, it frees the blocks of an ended request at every report, and fails if they are already free."""

    def __init__(self) -> None:
        self.requests = {"request": SimpleNamespace(request_id="request")}

    def _free(self, request: object, delay_free_blocks: bool = False) -> None:
        pass

    def _update(self, reports: SimpleNamespace) -> None:
        for request in *(reports.finished_recving or ()), *(reports.finished_sending or ()):
            del self.requests[request]

    free = wrap(_free, _mp_connector.free_request)
    update = wrap(_update, _mp_connector.update_from_kv_xfer_finished)


class ReportsTest(unittest.TestCase):
    def held_after(self, steps: list[str], is_loading: bool) -> list[bool]:
        scheduler, held = Scheduler(), []
        scheduler.free(scheduler.requests["request"], delay_free_blocks=is_loading)
        for step in steps:
            scheduler.update(SimpleNamespace(finished_recving={"request"} if "load" in step else None,
                                             finished_sending={"request"} if "stores" in step else None))
            held.append(bool(scheduler.requests))
        self.assertEqual(_mp_connector._loading, set())
        return held

    def test_request_that_ends_during_its_load_is_freed_by_that_load(self) -> None:
        for steps, want in [
            (["stores", "", "load"], [True, True, False]),
            (["", "load and stores"], [True, False]),
            (["load", "stores"], [False, False]),
            (["load"], [False]),  # With an unhealthy MP server, the connector omits the other report.
        ]:
            with self.subTest(steps=steps):
                self.assertEqual(self.held_after(steps, is_loading=True), want)

    def test_other_request_is_freed_by_its_stores(self) -> None:
        self.assertEqual(self.held_after(["", "stores"], is_loading=False), [True, False])


def register(cache: object, joined: object = None, is_scratch: bool = False, **group: bool) -> object:
    """Registers an ordinary layer and a second one, in a pool of 100 blocks of 128 tokens. LMCache may replace the second's cache."""
    groups = [SimpleNamespace(layer_names=["first"], kv_cache_spec=SimpleNamespace(block_size=128, is_scratch=False)),
              SimpleNamespace(layer_names=["second"], kv_cache_spec=SimpleNamespace(block_size=128, is_scratch=is_scratch), **group)]
    layout = cast(Any, SimpleNamespace(num_blocks=100, kv_cache_groups=groups))
    return _mp_connector.apply_kv_cache_group_edits(lambda spec: cast(Any, spec).is_scratch, lambda _, caches: caches | {"second": joined or cache},
                                          layout, {"first": tensor(100, 8, 128, 256), "second": cache})["second"]


def tensor(*shape: int) -> SimpleNamespace:
    return SimpleNamespace(shape=shape)


class HybridTest(unittest.TestCase):
    def test_warns_only_of_a_hybrid(self) -> None:
        def start(is_hybrid: bool) -> None:
            connector: Any = SimpleNamespace(_vllm_config=SimpleNamespace(model_config=SimpleNamespace(is_hybrid=is_hybrid)))
            _mp_connector.warn_of_hybrid(lambda *_: None, connector, {})

        with self.assertLogs("kvctrl_lmcache", "WARNING") as logs:
            start(is_hybrid=True)
            start(is_hybrid=False)
        self.assertEqual(["--separate-object-groups" in line for line in logs.output], [True])


class SplitBlocksTest(unittest.TestCase):
    def test_refuses_split_blocks(self) -> None:
        for cache, size in (tensor(200, 8, 64, 256), 64), (tensor(400, 1, 32, 576), 32):
            with self.assertLogs("kvctrl_lmcache", "ERROR"), self.assertRaisesRegex(ValueError, f"128 tokens into blocks of {size} .* second,"):
                register(cache)

    def test_accepts_what_the_server_copies_correctly_or_not_at_all(self) -> None:
        split, joined = tensor(200, 8, 64, 256), tensor(100, 2, 128, 1, 1024)
        self.assertIs(register(split, joined), joined)
        for name, cache, settings in (
            ("whole blocks", tensor(100, 8, 128, 256), {}),
            ("compressed tokens", tensor(100, 1, 32, 584), {}),
            ("a scratch layer", split, {"is_scratch": True}),
            ("a pool in host memory", tensor(800, 1, 128, 576), {"host_resident": True}),
            ("a buffer without blocks", tensor(1 << 30), {}),
            ("separate states", [tensor(100, 3, 64), tensor(100, 8, 64, 64)], {}),
        ):
            with self.subTest(name):
                self.assertIs(register(cache, **settings), cache)
