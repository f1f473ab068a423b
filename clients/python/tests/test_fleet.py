"""Tests how a command is spread over the engines that match a pattern."""

from __future__ import annotations

import asyncio
import unittest
from unittest import mock

from kvctrl import CommandResult, Instance, Instances, _fleet


def fleet_of(*names: str) -> Instances:
    return Instances(instances=tuple(Instance(name, "", chunks={_fleet.DISK: 1}) for name in names))


class FleetTest(unittest.IsolatedAsyncioTestCase):
    def test_patterns(self) -> None:
        engines = fleet_of("a/1", "a/12", "b[1]", "b1", "c*", "cd").instances
        for pattern, want in {"a*": ["a/1", "a/12"], "a/?": ["a/1"], "b[1]*": ["b[1]"], "c*": ["c*"], "a": [], "a.*": []}.items():
            self.assertEqual([engine.instance_id for engine in _fleet.select(engines, pattern)], want, pattern)

    async def test_hung_engines_hold_up_no_other(self) -> None:
        hung = [f"hung-{i}" for i in range(2 * _fleet.MAX_ENGINES)]
        last_is_done = asyncio.Event()

        async def send(engine: str, location: str) -> CommandResult:
            if engine in hung:
                await last_is_done.wait()
                return CommandResult(error="no response", code="timeout")
            if location == _fleet.DISK:
                return CommandResult(error="the disk is read-only", code="worker_error")
            last_is_done.set()
            return CommandResult(num_tokens=256)

        with mock.patch.object(_fleet, "SLOW", 0.01):
            result = await _fleet.run(fleet_of(*hung, "last"), "*", lambda engine: _fleet.delete(engine, send))
        errors = [row.error for row in result.results]
        self.assertEqual(errors, ["no response", "not tried"] * len(hung) + ["the disk is read-only", ""])
        self.assertEqual(result.num_tokens, 256)
        self.assertIn("41 of 41 engines", result.error)


if __name__ == "__main__":
    unittest.main()
