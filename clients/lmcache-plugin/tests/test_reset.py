"""Tests when a reset empties the cache, for each order in which callers replace the weights."""

import unittest
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple, cast
from unittest import mock

from kvctrl_lmcache._cache import _emptying
from kvctrl_lmcache._hooks import wrap
from kvctrl_lmcache._sharing import _checksum, _reset, _weights


class CacheState(NamedTuple):
    has_chunks: bool
    uses_shared_store: bool


KEPT = CacheState(has_chunks=True, uses_shared_store=True)
EMPTIED = CacheState(has_chunks=False, uses_shared_store=True)
# After a change of weights, a rank also stops using its shared store.
EMPTIED_AND_DETACHED = CacheState(has_chunks=False, uses_shared_store=False)
REFILLED_AND_DETACHED = CacheState(has_chunks=True, uses_shared_store=False)


class Rank:
    """It stands in for vLLM's worker, its model and its LMCache engine."""

    def __init__(self) -> None:
        self.weights, self.has_chunks, self.uses_shared_store = "old", True, True
        self.obstacle: str | None = None

    def get_model(self) -> "Rank":
        return self

    def empty(self, _identity: _weights.Identity) -> str | None:
        self.has_chunks = bool(self.obstacle)
        return self.obstacle

    def abandon(self) -> None:
        self.uses_shared_store = False


class Executor:
    def __init__(self, has_lora: bool, shared_stores: list[str], is_checksum_complete: bool) -> None:
        self.vllm_config = SimpleNamespace(lora_config=object() if has_lora else None, parallel_config=None)
        self.is_checksum_complete = is_checksum_complete
        self.ranks, self.shared_stores = [Rank(), Rank()], shared_stores
        self.sleeping_tags: set[str] = set()

    @property
    def is_sleeping(self) -> bool:
        return bool(self.sleeping_tags)

    def collective_rpc(self, method: Callable[..., object], args: tuple[object, ...]) -> list[object]:
        results = []
        for rank in self.ranks:
            with (mock.patch.object(_reset, "_storing_engine", return_value=rank),
                  mock.patch.object(_checksum, "of_model", self._checksum),
                  mock.patch.multiple(_emptying, empty=Rank.empty, abandon_shared_stores=Rank.abandon, weights=lambda _: _weights.Weights(),
                                      shared=lambda _: self.shared_stores)):
                results.append(method(rank, *args))
        return results

    def _checksum(self, rank: Rank) -> tuple[str, bool]:
        assert "weights" not in self.sleeping_tags, "the weights are not mapped"
        return rank.weights, self.is_checksum_complete


class Core:
    """Calls its methods in the order of vLLM's EngineCore."""

    def __init__(self, has_lora: bool = False, shared_stores: tuple[str, ...] = (), is_checksum_complete: bool = True) -> None:
        self.model_executor = Executor(has_lora, list(shared_stores), is_checksum_complete)
        self.first, self.last = self.model_executor.ranks
        self.has_running_requests = False
        with mock.patch.multiple(_weights, digest_settings=lambda *_: "settings", has_long_rope=bool, describe_division=str):
            _reset.init_kv_output_aggregator(lambda *_: None, cast(Any, self.model_executor), None)

    def _pause(self) -> None:
        assert self.reset(True, True)

    def _wake_up(self, tags: set[str] | None = None) -> None:
        self.model_executor.sleeping_tags -= tags or {"weights", "kv_cache"}
        if not self.model_executor.is_sleeping:
            self.resume()

    reset = wrap(lambda core, *_: not core.has_running_requests, _reset.reset_prefix_cache)
    pause = wrap(_pause, _reset.reset_caches)
    resume = wrap(lambda core: None, _reset.resume_scheduler)
    wake_up = wrap(_wake_up, _reset.wake_up)
    add_lora = wrap(lambda core, adapter: True, _reset.add_lora)

    def load(self, path: str = "/a", number: int = 1, in_place: bool = False) -> None:
        self.add_lora(SimpleNamespace(lora_name="sql", lora_path=path, lora_int_id=number, load_inplace=in_place))

    def sleep(self) -> None:
        self.pause()
        self.model_executor.sleeping_tags = {"weights", "kv_cache"}

    def run(self, steps: str) -> CacheState:
        """Runs the actions that steps names, and returns the state of the last rank. Only the first rank gets new weights."""
        actions: dict[str, Callable[[], object]] = {
            "reset": self.reset,
            "external": lambda: self.reset(False, True),  # a reset that includes the external cache
            "pause": self.pause,
            "resume": self.resume,
            "sleep": self.sleep,
            "wake": self.wake_up,
            "wake-weights": lambda: self.wake_up({"weights"}),
            "lookup": _reset.verify_weights,
            "update": lambda: setattr(self.first, "weights", "new"),
            "restore": lambda: setattr(self.first, "weights", "old"),
            "store": lambda: setattr(self.last, "has_chunks", True),
            # These load a LoRA adapter.
            "load": self.load,
            "load-in-place": lambda: self.load(in_place=True),
            "load-after-unload": lambda: self.load(number=2),
            "load-new-path": lambda: self.load("/b", in_place=True),
        }
        for step in steps.split():
            actions[step]()
        return CacheState(self.last.has_chunks, self.last.uses_shared_store)


class ResetTest(unittest.TestCase):
    def test_same_weights_keep_the_cache(self) -> None:
        for steps in "reset lookup", "pause resume lookup", "sleep wake lookup", "sleep reset sleep wake lookup":
            self.assertEqual(Core().run(steps), KEPT, steps)

    def test_weights_that_are_reloaded_after_a_deep_sleep_keep_the_cache(self) -> None:
        self.assertEqual(Core().run("sleep update wake restore lookup"), KEPT)

    def test_new_weights_empty_every_rank(self) -> None:
        for steps in ("update reset", "update pause", "reset update lookup", "pause update resume", "pause resume update lookup",
                      "sleep wake-weights update wake", "sleep wake update lookup", "external store update lookup"):
            self.assertEqual(Core().run(steps), EMPTIED_AND_DETACHED, steps)

    def test_new_weights_empty_it_only_once(self) -> None:
        self.assertEqual(Core().run("update reset store lookup reset lookup"), REFILLED_AND_DETACHED)

    def test_external_reset_always_empties_it(self) -> None:
        self.assertEqual(Core().run("external"), EMPTIED)
        self.assertEqual(Core().run("sleep external"), EMPTIED)

    def test_only_an_external_reset_fails_because_of_a_shared_store(self) -> None:
        core = Core(shared_stores=("RemoteBackend",))
        core.run("update pause")
        self.assertTrue(core.reset())
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            self.assertFalse(core.reset(False, True))

    def test_with_lora_only_a_plain_reset_trusts_the_checksum(self) -> None:
        self.assertEqual(Core(has_lora=True).run("reset lookup"), KEPT)
        for steps in "pause", "sleep", "external":
            self.assertEqual(Core(has_lora=True).run(steps), EMPTIED_AND_DETACHED, steps)

    def test_pause_empties_it_if_the_checksum_omits_a_weight(self) -> None:
        self.assertEqual(Core(is_checksum_complete=False).run("pause"), EMPTIED_AND_DETACHED)

    def test_adapter_from_a_new_path_keeps_the_cache(self) -> None:
        for steps in "load load reset lookup", "load-in-place reset lookup", "load load-new-path reset lookup":
            self.assertEqual(Core(has_lora=True).run(steps), KEPT, steps)

    def test_adapter_from_an_earlier_path_counts_as_new_weights(self) -> None:
        for steps in ("load load-in-place reset", "load reset load-in-place lookup", "load load-after-unload reset",
                      "load load-new-path load-in-place reset"):
            self.assertEqual(Core(has_lora=True).run(steps), EMPTIED_AND_DETACHED, steps)
        self.assertEqual(Core(has_lora=True).run("load load-in-place reset store lookup reset lookup"), REFILLED_AND_DETACHED)

    def test_blocks_that_survive_a_failed_reset_are_not_kept(self) -> None:
        core = Core()
        core.has_running_requests = True
        self.assertEqual(core.run("reset lookup"), KEPT)
        self.assertEqual(core.run("update reset lookup store"), REFILLED_AND_DETACHED)
        core.has_running_requests = False
        self.assertEqual(core.run("reset"), EMPTIED_AND_DETACHED)

    def test_reset_that_a_busy_disk_has_failed_is_repeated(self) -> None:
        core = Core()
        core.run("update")
        core.last.obstacle = "the disk is still in use"
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            self.assertFalse(core.reset())
        core.last.obstacle = None
        self.assertEqual(core.run("reset"), EMPTIED_AND_DETACHED)


if __name__ == "__main__":
    unittest.main()
