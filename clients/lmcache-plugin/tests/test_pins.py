"""Tests the bookkeeping of the pin command."""

import asyncio
import json
import math
import random
import unittest
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from fakes import PAGE_BYTES, Memory, Page, key
from kvctrl_lmcache._cache import _pins
from kvctrl_lmcache._cache._eviction_holds import hold_page
from kvctrl_lmcache._lmcache import CPU, DISK, Engine


class PinsTest(unittest.TestCase):
    """A prompt is a string, with a token and a chunk for each character. Only the chunks a to h are cached, so a pin ends
    at any other character, such as "?". At most four chunks can be pinned."""

    def setUp(self) -> None:
        self.memory, self.now = Memory("abcdefgh"), 0.0
        self.loop = asyncio.new_event_loop()
        self.addCleanup(self.loop.close)
        self.loop.time = lambda: self.now  # type: ignore[method-assign]
        self.pins = _pins.Pins(4 * PAGE_BYTES, self.loop)

    def advance(self, seconds: float) -> None:
        self.now += seconds
        self.loop.run_until_complete(asyncio.sleep(0))

    def pin(self, prompt: str, ttl: float | None = None) -> int:
        return self.respond_to_pin(prompt, ttl).num_tokens

    def respond_to_pin(self, prompt: str, ttl: float | None = None) -> _pins.Response:
        chunks = ((length, hold_page(self.memory.backend, key(chunk))) for length, chunk in enumerate(prompt, 1))
        return self.pins.pin(list(map(ord, prompt)), chunks, ttl, command_id=prompt)

    def unpin(self, prompt: str) -> int:
        return self.pins.unpin(list(map(ord, prompt)))

    def command(self, target: str) -> Any:
        """Runs a command without tokens on an engine that has only a CPU cache, and returns its response."""
        engine = SimpleNamespace(storage_manager=SimpleNamespace(storage_backends={CPU: self.memory}))
        with mock.patch.dict(_pins._by_backend, {self.memory: self.pins}):
            return _pins.run(cast(Engine, engine), [], target, "command")

    def page(self, after: str = "", location: str = CPU) -> Any:
        """Returns one page of the list of pins."""
        return json.loads(self.command(f"{location};list={after}").kvctrl_pins)

    def listed(self) -> dict[str, tuple[int, float | None]]:
        """Returns the pinned tokens and the remaining TTL of each prompt."""
        return {pin["id"]: (pin["tokens"], pin["ttl"]) for pin in self.page()["pins"]}

    def test_pins_the_cached_prefix(self) -> None:
        self.assertEqual(self.respond_to_pin("ab?c"), _pins.Response(2))
        self.assertEqual(self.memory.held(), "ab")
        self.assertEqual(self.unpin("ab?c"), 2)
        self.assertEqual(self.unpin("ab?c"), 0)
        self.assertEqual(self.memory.held(), "")

    def test_prompts_that_share_chunks_end_independently(self) -> None:
        self.pin("abc", ttl=10)
        self.pin("abd")
        self.pin("ab?")  # the same chunks as the next one
        self.pin("ab!", ttl=20)
        self.advance(10)
        self.assertEqual(self.memory.held(), "abd")
        self.unpin("abd")
        self.advance(10)
        self.assertEqual(self.memory.held(), "ab")
        self.unpin("ab?")
        self.assertEqual(self.memory.held(), "")

    def test_a_pin_never_shortens_another(self) -> None:
        # The TTLs of the two pins, what the second reports, and the chunks that are held after 4, 10 and 20 seconds.
        for first, second, longer_ttl_ms, held in (
            (5, 20, 0, ["a", "a", ""]),
            (5, 5, 0, ["a", "", ""]),
            (20, 5, 20_000, ["a", "a", ""]),
            (None, 5, _pins.FOREVER, ["a", "a", "a"]),
            (5, None, 0, ["a", "a", "a"]),
            (None, None, 0, ["a", "a", "a"]),
        ):
            with self.subTest(first=first, second=second):
                self.unpin("a")
                self.pin("a", first)
                self.assertEqual(self.respond_to_pin("a", second), _pins.Response(1, False, longer_ttl_ms))
                seen = []
                for seconds in 4, 6, 10:
                    self.advance(seconds)
                    seen.append(self.memory.held())
                self.assertEqual(seen, held)

    def test_a_pin_keeps_its_time_and_names_the_command_that_set_its_expiry(self) -> None:
        def pin(command_id: str, ttl: float) -> tuple[str, float]:
            with mock.patch("time.time", lambda: 1000 + self.now):
                self.pins.pin([1], [(1, hold_page(self.memory.backend, key("a")))], ttl, command_id)
            self.advance(1)
            [listed] = self.page()["pins"]
            return listed["id"], listed["created"]

        self.assertEqual([pin("first", 10), pin("shorter", 5), pin("longer", 20)], [("first", 1000), ("first", 1000), ("longer", 1000)])
        self.pins.unpin([1])
        self.assertEqual(pin("again", 5), ("again", 1003))

    def test_a_limit_takes_nothing_from_a_repeated_pin(self) -> None:
        self.pin("abcd")
        self.memory.hot_cache["b"] = Page()
        self.assertEqual(self.respond_to_pin("abcd", ttl=1), _pins.Response(4, False, _pins.FOREVER))

    def test_a_repeated_pin_covers_what_is_cached_now(self) -> None:
        page = self.memory.hot_cache.pop("b")
        self.assertEqual(self.pin("abc"), 1)
        self.memory.hot_cache["b"] = page
        self.assertEqual(self.pin("abc", ttl=1), 3)
        del self.memory.hot_cache["c"]
        self.assertEqual(self.pin("abc", ttl=1), 2)
        self.assertEqual(self.listed(), {"abc": (2, None)})

    def test_a_timer_that_is_due_spares_a_pin_that_has_just_been_restored(self) -> None:
        self.pin("a", ttl=5)
        earlier = _pins.Description("a", 1, 0, None, [(1, key("a"))])
        self.loop.call_at(4, self.pins.restore, _pins.digest([ord("a")]), earlier, lambda _: None, lambda: True)
        self.advance(5)
        self.assertEqual(self.listed(), {"a": (1, None)})

    def test_limit_counts_shared_chunks_once(self) -> None:
        results = [self.respond_to_pin(prompt) for prompt in ("abc", "abd", "abc", "abef", "g")]
        self.assertEqual([result.num_tokens for result in results], [3, 3, 3, 2, 0])
        self.assertEqual([result.kvctrl_limited for result in results], [False, False, False, True, True])
        self.assertEqual(self.memory.held(), "abcd")

    def test_number_of_pins_is_limited(self) -> None:
        with mock.patch.object(_pins, "MAX_PINS", 2):
            self.assertEqual([self.pin(prompt) for prompt in ("a1", "a2", "a3", "a2")], [1, 1, 0, 1])

    def test_removal_of_a_chunk_ends_each_pin_there(self) -> None:
        self.pin("abc")
        self.pin("bd", ttl=5)
        self.pins.cut([key("b")])
        self.assertEqual(self.memory.held(), "a")
        self.pin("bd")
        self.advance(5)
        self.assertEqual(self.unpin("abc"), 1)
        self.assertEqual(self.memory.held(), "bd")

    def test_removal_of_a_prompt_spares_the_pins_of_others(self) -> None:
        # The pinned prompts, how many chunks of "abc" must stay, and whether it has a pin of its own.
        for prompts, pinned, has_pin in (
            ([], 0, False),
            (["abc"], 0, True),
            (["a"], 1, False),
            (["a", "abc", "abd"], 2, True),
            (["abcd"], 3, False),
            (["abc?"], 3, False),  # the same chunks, but another prompt
            (["d"], 0, False),
        ):
            with self.subTest(prompts), mock.patch.dict(_pins._by_backend, {self.memory: self.pins}):
                self.pins.unpin_all()
                for prompt in prompts:
                    self.pin(prompt)
                name = _pins.digest(list(map(ord, "abc")))
                self.assertEqual(_pins.count_pinned_by_others(self.memory, name, list(map(key, "abc"))), pinned)
                self.assertEqual(_pins.end(self.memory, name), has_pin)
                self.assertCountEqual(self.listed(), set(prompts) - {"abc"})

    def test_digest_matches_that_of_kvctrl(self) -> None:
        self.assertEqual(_pins.digest([1, 2, 2**40]), "f537992fa302fe8c54c91207199bf218")

    def test_pin_moves_to_a_new_copy_when_it_is_repeated(self) -> None:
        self.pin("a")
        old = self.memory.hot_cache["a"]
        self.memory.hot_cache["a"] = Page()
        self.pin("a")
        self.assertEqual(old.references, 1)
        self.assertEqual(self.memory.held(), "a")

    def test_lists_the_time_that_is_left(self) -> None:
        self.now = 1e6
        self.pin("ab?", ttl=10)
        self.pin("c")
        self.advance(4)
        self.assertEqual(self.listed(), {"ab?": (2, 6), "c": (1, None)})
        self.now += 7  # The loop has yet to run the timer.
        self.assertEqual(self.listed()["ab?"], (2, 0))
        self.assertEqual(self.page(location=DISK), {"pins": [], "more": False})

    def test_pin_that_ends_between_two_pages_hides_no_other(self) -> None:
        prompts = [f"a{i}" for i in range(4)]
        for prompt in prompts:
            self.pin(prompt)
        with mock.patch.object(_pins, "PAGE_SIZE", 2):
            first = self.page()
            self.unpin(first["pins"][0]["id"])
            second = self.page(after=first["pins"][-1]["prompt"])
        self.assertIs(first["more"], True)
        self.assertIs(second["more"], False)
        self.assertCountEqual([pin["id"] for pin in first["pins"] + second["pins"]], prompts)

    def test_largest_page_fits_into_a_response(self) -> None:
        # Every field is long: a huge prompt, a TTL of ten years, and an ID whose characters JSON must escape.
        for i in range(_pins.PAGE_SIZE + 1):
            chunks = [(2**21, hold_page(self.memory.backend, key("a")))]
            self.pins.pin([i], chunks, 316_224_000.001, command_id="\0" * 1000)
        page = self.command(f"{CPU};list=").kvctrl_pins
        self.assertLess(len(page.encode()), 2**20 - 1000)

    def test_releases_a_listed_pin_by_its_digest(self) -> None:
        self.pin("ab?c")
        self.pin("a")
        listed = next(pin for pin in self.page()["pins"] if pin["id"] == "ab?c")
        self.assertEqual((listed["tokens"], listed["length"]), (2, 4))
        for location, released in (DISK, 0), (CPU, 2), (CPU, 0):
            self.assertEqual(self.command(f"{location};unpin={listed['prompt']}").num_tokens, released)
        self.assertEqual(self.memory.held(), "a")

    def test_releases_all_pins(self) -> None:
        for location in CPU, "":
            with self.subTest(location=location):
                self.pin("abc", ttl=5)
                self.pin("ad")
                self.assertEqual(self.command(f"{DISK};unpin-all").num_tokens, 0)
                self.assertEqual(self.memory.held(), "abcd")
                self.assertEqual(self.command(f"{location};unpin-all").num_tokens, 5)
                self.assertEqual(self.memory.held(), "")
                self.assertEqual(self.pin("abc"), 3)
                self.advance(5)  # The earlier pin's timer must not end this one.
                self.assertEqual(self.listed(), {"abc": (3, None)})

    def test_random_commands_hold_exactly_the_pinned_prefixes(self) -> None:
        rng = random.Random(1)
        pinned: dict[str, tuple[str, float]] = {}  # the expected prefix and expiry of each pinned prompt
        for _ in range(2000):
            prompt = rng.choice(["a", "ab", "abc", "abde", "fg", "fh?"])
            ttl = rng.choice([None, 1.5, 3.5])
            if rng.random() < 0.6:
                length = self.pin(prompt, ttl)
                prefix, expiry = pinned.get(prompt, ("", 0))
                self.assertGreaterEqual(length, len(prefix))
                pinned[prompt] = prompt[:length], max(expiry, self.now + (ttl or math.inf))
            else:
                prefix, _ = pinned.pop(prompt, ("", 0))
                self.assertEqual(self.unpin(prompt), len(prefix))
            self.advance(rng.randrange(2))
            pinned = {name: (prefix, expiry) for name, (prefix, expiry) in pinned.items() if prefix and expiry > self.now}

            prefixes = {name: prefix for name, (prefix, _) in pinned.items()}
            self.assertEqual(set(self.memory.held()), set("".join(prefixes.values())))
            self.assertLessEqual(len(self.memory.held()), 4)
            listed_lengths = {name: tokens for name, (tokens, _) in self.listed().items()}
            self.assertEqual(listed_lengths, {name: len(prefix) for name, prefix in prefixes.items()})

    def test_other_locations_are_left_to_lmcache(self) -> None:
        for target in "RemoteBackend", "RemoteBackend;unpin", "", ";unpin":
            self.assertIsNone(self.command(target))

    def test_parses_only_a_positive_ttl(self) -> None:
        self.assertEqual(_pins.parse_ttl("ttl=90.5"), 90.5)
        for option in "ttl=0", "ttl=-1", "ttl=inf", "ttl=nan", "ttl=", "ttl", "lease=5":
            with self.subTest(option), self.assertRaises(ValueError):
                _pins.parse_ttl(option)
