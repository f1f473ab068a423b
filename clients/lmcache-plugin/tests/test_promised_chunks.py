"""Tests what requests hold between their lookup and their load."""

import unittest

from fakes import Memory, Page, key
from kvctrl_lmcache._cache._eviction_holds import hold_page
from kvctrl_lmcache._cache._promised_chunks import Promise, Promises
from kvctrl_lmcache._lmcache import CPU


class PromisesTest(unittest.TestCase):
    def setUp(self) -> None:
        self.memory, self.promises = Memory("abcd"), Promises()

    def hold(self, promise: Promise, chunk: str, keep_a_page_free: bool = False) -> bool:
        return promise.hold(CPU, key(chunk), lambda: hold_page(self.memory.backend, key(chunk), keep_a_page_free))

    def look_up(self, request: str, chunks: str, keep_a_page_free: bool = False) -> Promise:
        promise = self.promises.open(request)
        assert promise is not None
        for chunk in chunks:
            self.hold(promise, chunk, keep_a_page_free)
        return promise

    def test_repeated_lookup_is_released_once(self) -> None:
        self.look_up("first", "ab")
        self.look_up("first", "abc")
        self.look_up("second", "a")
        self.promises.close("first")
        self.promises.finish("first")
        self.assertEqual(self.memory.held(), "a")

    def test_request_keeps_its_own_copy(self) -> None:
        first = self.look_up("first", "a")
        old = self.memory.hot_cache["a"]
        self.memory.hot_cache["a"] = Page()
        old.ref_count_down()
        self.look_up("second", "a")
        self.assertIs(first.acquire_page(key("a")), old)
        old.ref_count_down()
        self.promises.close("first")
        self.assertEqual(old.references, 0)
        self.assertEqual(self.memory.held(), "a")

    def test_preempted_request_can_look_up_again(self) -> None:
        self.look_up("request", "a")
        self.promises.close("request")
        self.look_up("request", "ab")
        self.assertEqual(self.memory.held(), "ab")

    def test_lookup_that_outlasts_its_request_holds_nothing(self) -> None:
        promise = self.look_up("request", "a")
        self.promises.finish("request")
        self.assertFalse(self.hold(promise, "b"))
        self.assertIsNone(self.promises.open("request"))
        self.assertEqual(self.memory.held(), "")

    def test_requests_leave_a_page_for_loads_from_disk(self) -> None:
        self.look_up("first", "ab", keep_a_page_free=True)
        second = self.look_up("second", "abcd", keep_a_page_free=True)
        self.assertEqual(self.memory.held(), "abc")
        second.release_pages()
        self.look_up("third", "d", keep_a_page_free=True)
        self.assertEqual(self.memory.held(), "abd")
