"""Tests that an engine gets all repairs of its mode, or none, whichever target is missing."""

import contextlib
import unittest
from collections.abc import Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

from kvctrl_lmcache import _activation, _patches, _refusals, _upstream
from kvctrl_lmcache._patches import Require, Supply, When
from kvctrl_lmcache._repairs import REPAIRS

IN_PROCESS = When.ENGINE | When.CONNECTOR


def patches_of(moments: When, release: _upstream.Release) -> list[Require]:
    return [patch for repair in REPAIRS if repair.when & moments and repair.is_for(release) for patch in repair.patches]


@contextlib.contextmanager
def process(release: _upstream.Release, missing: str = "") -> Iterator[list[Require]]:
    """Imitates a process that has imported everything but one name, and yields the patches that it applies."""
    applied: list[Require] = []

    def resolve(name: str, _release: object = None) -> None:
        if name == missing:
            raise AttributeError(name)

    with contextlib.ExitStack() as stack:
        for kind in Require, *Require.__subclasses__():
            stack.enter_context(mock.patch.object(kind, "apply", lambda patch: applied.append(patch)))
        stack.enter_context(mock.patch.object(_patches, "resolve", resolve))
        stack.enter_context(mock.patch.object(_refusals, "check_release"))
        stack.enter_context(mock.patch.multiple(_upstream, installed=lambda: release, get=mock.Mock(), module_of=lambda _: "sys"))
        stack.enter_context(mock.patch.multiple(_activation, _reached=When(0), _applied=set()))
        yield applied


class ActivationTest(unittest.TestCase):
    def test_any_missing_target_stops_the_engine_before_any_patch(self) -> None:
        for release in _upstream.RELEASES:
            for moments in IN_PROCESS, When.MP:
                for name in {patch.owner if isinstance(patch, Supply) else patch.target for patch in patches_of(moments, release)}:
                    with process(release, missing=name) as applied, self.assertLogs("kvctrl_lmcache", "ERROR"):
                        self.assertRaisesRegex(ValueError, f"lacks something that it needs: {name}", _activation.reach, moments)
                        self.assertEqual(applied, [])

    def test_a_target_of_the_other_mode_stops_nothing(self) -> None:
        release = _upstream.RELEASES[0]
        for moments, missing in (When.MP, "LMCacheEngine.lookup"), (IN_PROCESS, "LMCacheMPConnector.build_connector_meta"):
            with process(release, missing) as applied:
                _activation.reach(moments)
                self.assertEqual(applied, patches_of(moments, release))

    def test_a_process_with_both_modes_gets_each_patch_once(self) -> None:
        release = _upstream.RELEASES[0]
        with process(release) as applied:
            for moments in When.ENGINE, IN_PROCESS, When.MP, IN_PROCESS:
                _activation.reach(moments)
        self.assertCountEqual(applied, patches_of(IN_PROCESS | When.MP, release))


class SupplyTest(unittest.TestCase):
    def test_supplies_only_what_is_missing(self) -> None:
        @dataclass
        class Older:
            resumed_req_ids: set[str]

        @dataclass
        class Newer:
            req_ids: list[str]

        patch = Supply("CachedRequestData.resumed_req_ids", "_removed.restore_resumed_req_ids")
        for kind, is_supplied in (Older, False), (Newer, True):
            with mock.patch.dict("sys.modules", {_upstream.module_of(patch.target): SimpleNamespace(CachedRequestData=kind)}):
                patch.apply()
            self.assertEqual(hasattr(kind, "resumed_req_ids"), is_supplied)


if __name__ == "__main__":
    unittest.main()
