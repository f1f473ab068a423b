"""Tests when an engine empties its cache and changes its shared keys, for each way in which callers replace the weights."""

import unittest
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

from fake_engine import Core
from kvctrl_lmcache._mp import _names
from kvctrl_lmcache._sharing import _reset


class CacheState(NamedTuple):
    has_chunks: bool
    has_first_keys: bool  # in a shared store


KEPT = CacheState(has_chunks=True, has_first_keys=True)
EMPTIED = CacheState(has_chunks=False, has_first_keys=True)
EMPTIED_AND_RENAMED = CacheState(has_chunks=False, has_first_keys=False)
REFILLED_AND_RENAMED = CacheState(has_chunks=True, has_first_keys=False)


def run(core: Core, steps: str) -> CacheState:
    """Runs the actions that steps names, and returns the state of the last rank."""
    actions: dict[str, Callable[[], object]] = {
        "reset": core.reset,
        "external": lambda: core.reset(False, True),  # a reset that includes the external cache
        "pause": core.pause,
        "resume": core.resume,
        "sleep": core.sleep,
        "wake": core.wake_up,
        "wake-weights": lambda: core.wake_up({"weights"}),
        "request": core.serve,
        "idle-step": core.step,
        "store": lambda: setattr(core.last, "has_chunks", True),
        "embed": lambda: _reset.embed(lambda _: None, cast(Any, SimpleNamespace(engine_core=core))),
        # These replace the weights behind the scheduler's back.
        "update": lambda: setattr(core.first, "weights", "new"),
        "restore": lambda: setattr(core.first, "weights", "old"),
        # These are calls to the ranks.
        "call-update": lambda: core.call("sync_from_trainer", "new"),
        "call-restore": lambda: core.call("reload_weights", "old"),
        "call-function": lambda: core.call(print, "new"),
        "call-handles": lambda: core.call("get_ipc_handles"),
    }
    first_keys = core.shared_keys
    for step in steps.split():
        actions[step]()
    return CacheState(core.last.has_chunks, core.shared_keys == first_keys)


class ResetTest(unittest.TestCase):
    def test_same_weights_keep_the_cache(self) -> None:
        for steps in ("reset request", "pause resume request", "sleep wake request", "sleep reset sleep wake request", "call-restore request",
                      "pause call-update idle-step call-restore resume request"):
            self.assertEqual(run(Core(), steps), KEPT, steps)

    def test_weights_that_are_reloaded_after_a_deep_sleep_keep_the_cache(self) -> None:
        self.assertEqual(run(Core(), "sleep update wake idle-step call-restore request"), KEPT)

    def test_new_weights_empty_every_rank(self) -> None:
        for steps in ("update reset", "update pause", "reset update request", "pause update resume", "pause resume update request",
                      "sleep wake-weights update wake", "sleep wake update request", "external store update request",
                      "request call-update request", "request call-function request"):
            self.assertEqual(run(Core(stores=()), steps), EMPTIED_AND_RENAMED, steps)

    def test_new_weights_empty_it_only_once(self) -> None:
        self.assertEqual(run(Core(), "update reset store request reset request"), REFILLED_AND_RENAMED)

    def test_first_weights_get_their_keys_back(self) -> None:
        for files in "files", None:
            self.assertEqual(run(Core(files), "call-update request store call-restore request"), EMPTIED)

    def test_external_reset_always_empties_it(self) -> None:
        self.assertEqual(run(Core(stores=()), "external"), EMPTIED)
        self.assertEqual(run(Core(stores=()), "sleep external"), EMPTIED)

    def test_only_an_external_reset_fails_because_of_a_shared_store(self) -> None:
        core = Core()
        run(core, "update pause")
        self.assertTrue(core.reset())
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            self.assertFalse(core.reset(False, True))

    def test_program_can_replace_the_weights_before_its_first_request_without_a_reset(self) -> None:
        self.assertEqual(run(Core(), "embed update request"), EMPTIED_AND_RENAMED)
        self.assertEqual(run(Core(is_checksum_complete=False), "embed request"), KEPT)

    def test_incomplete_checksum_is_trusted_only_if_nobody_could_change_the_weights(self) -> None:
        self.assertEqual(run(Core(is_checksum_complete=False), "sleep wake request"), KEPT)
        for steps in "call-restore request", "embed pause":
            self.assertEqual(run(Core(is_checksum_complete=False), steps), EMPTIED_AND_RENAMED, steps)

    def test_checksum_does_not_vouch_for_the_experts_of_other_data_parallel_ranks(self) -> None:
        self.assertEqual(run(Core(data_parallel_size=2), "sleep wake request"), KEPT)
        self.assertEqual(run(Core(data_parallel_size=2), "call-restore request"), EMPTIED_AND_RENAMED)

    def test_requests_compute_no_checksum(self) -> None:
        core = Core()
        run(core, "reset request")
        before = core.first.checksums
        for method in "get_model_inspection", "has_incomplete_weight_update", "flush_aux_output":
            core.call(method)
        run(core, "request request")
        self.assertEqual(core.first.checksums, before)

    def test_requests_bypass_a_cache_that_could_not_be_emptied(self) -> None:
        core = Core()
        core.last.obstacle = "the disk is still in use"
        with self.assertLogs("kvctrl_lmcache", "ERROR"):
            self.assertEqual(run(core, "update reset"), REFILLED_AND_RENAMED)
        self.assertTrue(core.serve().is_stale())
        core.last.obstacle = None
        self.assertFalse(run(core, "reset").has_chunks)
        self.assertFalse(core.serve().is_stale())


class GenerationsTest(unittest.TestCase):
    def test_update_without_a_reset_hides_the_old_blocks(self) -> None:
        core = Core()
        running = core.admit()
        core.step()
        waiting = core.admit()
        run(core, "call-update idle-step")
        later = core.serve()
        self.assertEqual([request.is_stale() for request in (running, waiting, later)], [True, False, False])
        self.assertEqual(waiting.block_hashes, later.block_hashes)
        self.assertNotEqual(running.block_hashes, later.block_hashes)
        self.assertIsNone(later.cache_salt)

    def test_so_does_one_whose_reset_fails(self) -> None:
        core = Core()
        running = core.admit()
        run(core, "idle-step update reset")
        self.assertTrue(running.is_stale())
        self.assertNotEqual(running.block_hashes, core.serve().block_hashes)

    def test_hashes_are_unchanged_once_the_old_blocks_are_gone(self) -> None:
        for steps in "request pause call-update resume", "request call-update request reset":
            run(core := Core(), steps)
            self.assertEqual(core.serve().block_hashes, [None], steps)


class StartTest(unittest.TestCase):
    def test_shared_keys_identify_the_files(self) -> None:
        self.assertEqual(Core("a").shared_keys, Core("a").shared_keys)
        self.assertEqual(len({Core("a").shared_keys, Core("b").shared_keys, Core(None).shared_keys}), 3)

    def test_checksum_serves_without_files_only_if_it_is_complete(self) -> None:
        self.assertEqual(Core(None).shared_keys, Core(None).shared_keys)
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            self.assertNotEqual(Core(None, is_checksum_complete=False).shared_keys, Core(None, is_checksum_complete=False).shared_keys)

    def test_only_engines_with_a_shared_store_hash_files(self) -> None:
        engines = Core(stores=()), Core(), Core(stores=(), has_mp_server=True)
        self.assertEqual([core.first.hashings for core in engines], [0, 1, 1])

    def test_engine_with_an_mp_server_follows_every_kind_of_update(self) -> None:
        for steps in "call-update request", "pause update resume", "update reset", "call-handles update reset":
            core = Core(stores=(), has_mp_server=True)
            name = _names.get_model_name(lambda: "org/model")
            self.assertRegex(name, r"^org/model~kv[0-9a-f]{16}$")
            run(core, f"request {steps}")
            self.assertNotEqual(_names.get_model_name(lambda: "org/model"), name, steps)
            run(core, "call-restore request")
            self.assertEqual(_names.get_model_name(lambda: "org/model"), name, steps)

    def test_foreign_code_sets_an_engine_apart_by_its_name_and_by_the_weights(self) -> None:
        merger: dict[str, Any] = {"plugins": {"merger": SimpleNamespace(__module__="deltas.merger")}}
        engines: list[dict[str, Any]] = [{}, merger, merger, merger | {"weights": "merged"}, {"worker_cls": "trainer.Worker"},
                                         {"worker_extension_cls": "trainer.Receiver"}]
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            keys = [Core(**options).shared_keys for options in engines]
        self.assertEqual([keys.index(key) for key in keys], [0, 1, 1, 3, 4, 5])

    def test_plugins_that_leave_the_weights_alone_change_no_key(self) -> None:
        plugins: dict[str, object] = {name: SimpleNamespace(__module__=name) for name in ("vllm.plugins.lora_resolvers", "kvctrl_lmcache")}
        plugins["metrics"] = SimpleNamespace(__module__="metrics", changes_weights=False)
        self.assertEqual(Core(plugins=plugins, weights="arranged by another GPU").shared_keys, Core().shared_keys)


if __name__ == "__main__":
    unittest.main()
