"""Tests when the MP connector frees the blocks of a request, and which caches it refuses."""

import unittest
from types import SimpleNamespace
from typing import Any
from unittest import mock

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
        """Ends a request, and returns whether it still holds its blocks after each step.

        A step names the transfers that the connector reports as finished: "load", "stores", both or neither.
        """
        scheduler = Scheduler()
        scheduler.free(scheduler.requests["request"], delay_free_blocks=is_loading)
        held = []
        for step in steps:
            loaded = {"request"} if "load" in step else None
            stored = {"request"} if "stores" in step else None
            scheduler.update(SimpleNamespace(finished_recving=loaded, finished_sending=stored))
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


class TrackerTest(unittest.TestCase):
    def test_names_that_a_bucket_cannot_list_are_never_stored(self) -> None:
        for salt, tag, is_stored in ("a b\n%é", "x", True), ("a\x1b", "x", False), ("\ud800", "x", False), ("a", "\uffff", False):
            request = SimpleNamespace(request_id="r", cache_salt=salt, kv_transfer_params={"lmcache.tag.t": tag}, lora_request=None,
                                      all_token_ids=[1] * 8)
            tracker = SimpleNamespace(max_offload_tokens=None, mm_adjusted_prompt_ids=None)
            with self.subTest(salt=ascii(salt)), mock.patch("kvctrl_lmcache._sharing._rules.is_cacheable", return_value=True):
                _mp_connector.get_or_create_request_tracker(mock.Mock(return_value=tracker), mock.Mock(), request)
                self.assertEqual((tracker.max_offload_tokens is None, tracker.mm_adjusted_prompt_ids is None), (is_stored, is_stored))
                tracker.cache_salt.encode()  # The lookup still sends it.


class StoresTest(unittest.TestCase):
    def test_nothing_is_sent_to_a_server_that_the_scheduler_has_given_up(self) -> None:
        tracker = SimpleNamespace(kvctrl_request=SimpleNamespace(lora_request=None), kvctrl_servers=SimpleNamespace(is_healthy=False))
        self.assertIsNone(_mp_connector.get_store_metadata(mock.Mock(), tracker))
        self.assertEqual(_mp_connector.get_unfull_stores(mock.Mock(return_value=[(object(), [])]), tracker), [])

    def test_whole_and_partial_chunks_follow_the_same_rules(self) -> None:
        for blocks, has_states, is_stale, is_stored in (([1, 2], False, False, True), ([0, 2], False, False, False),
                                                        ([0, 2], True, False, True), ([1, 2], False, True, False)):
            request = SimpleNamespace(lora_request=None, **({"kvctrl_is_stale": True} if is_stale else {}))
            tracker = SimpleNamespace(kvctrl_request=request, kvctrl_has_states=has_states, kvctrl_servers=SimpleNamespace(is_healthy=True))
            store = SimpleNamespace(op=SimpleNamespace(block_ids=[blocks]))
            self.assertIs(_mp_connector.get_store_metadata(mock.Mock(return_value=store), tracker), store if is_stored else None)
            self.assertEqual(_mp_connector.get_unfull_stores(mock.Mock(return_value=[(store, [])]), tracker), [(store, [])] * is_stored)


def register(cache: object, joined: object = None, is_scratch: bool = False, **group_fields: bool) -> object:
    """Registers two layers in a pool of 100 blocks of 128 tokens, and returns the cache that the second ends up with.

    The first layer is ordinary, and the second has the given cache. If joined is set, LMCache replaces that cache with it.
    """
    def group(layer: str, is_scratch: bool, **fields: bool) -> SimpleNamespace:
        spec = SimpleNamespace(block_size=128, is_scratch=is_scratch)
        return SimpleNamespace(layer_names=[layer], kv_cache_spec=spec, **fields)

    def is_scratch_spec(spec: Any) -> bool:
        return bool(spec.is_scratch)

    def lmcache_edits(_layout: object, caches: Any) -> Any:
        return caches | {"second": joined or cache}

    groups = [group("first", is_scratch=False), group("second", is_scratch, **group_fields)]
    layout: Any = SimpleNamespace(num_blocks=100, kv_cache_groups=groups)
    caches = {"first": tensor(100, 8, 128, 256), "second": cache}
    edited = _mp_connector.apply_kv_cache_group_edits(is_scratch_spec, lmcache_edits, layout, caches)
    return edited["second"]


def tensor(*shape: int) -> SimpleNamespace:
    return SimpleNamespace(shape=shape)


class SplitBlocksTest(unittest.TestCase):
    def test_refuses_split_blocks(self) -> None:
        # The first dimension counts blocks. The pool has 100, so these caches split each into two and four.
        for cache, block_tokens in (tensor(200, 8, 64, 256), 64), (tensor(400, 1, 32, 576), 32):
            reason = f"128 tokens into blocks of {block_tokens} .* second,"
            with self.assertLogs("kvctrl_lmcache", "ERROR"), self.assertRaisesRegex(ValueError, reason):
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
