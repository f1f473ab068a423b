"""Runs the cost function that docs/routing.md recommends to custom routers."""

import json
import pathlib
import re
import unittest
from typing import Any

from kvctrl._routing.load import WORK_WEIGHT, Hit

PAGE = pathlib.Path(__file__).parents[3] / "docs" / "routing.md"


class CostFunctionTest(unittest.TestCase):

    def setUp(self) -> None:
        self.section = PAGE.read_text(encoding="utf-8").split("## Custom routers")[1]
        names: dict[str, Any] = {}
        exec(re.findall(r"```python\n(.*?)```", self.section, re.S)[0], names)
        self.choose = names["choose"]

    def test_reads_the_documented_response(self) -> None:
        example = re.findall(r'^\{"scores".*', self.section, re.M)[0]
        response = json.loads(example.replace("…", ""))  # The page omits the demo's other engines.
        self.assertEqual(self.choose(1100, response["instances"], {"sim-0": 0, "sim-1": 0}), ("sim-0", 76))

    def test_leaves_a_cache_only_for_a_much_shorter_queue(self) -> None:
        instances = {"a": {"cpu": 10_000, "disk": 10_000}}
        self.assertEqual(self.choose(10_000, instances, {"a": 39_000, "b": 0}), ("a", 0))
        self.assertEqual(self.choose(10_000, instances, {"a": 41_000, "b": 0}), ("b", 10_000))

    def test_prefers_l1_to_l2_to_recomputing(self) -> None:
        instances = {"l1": {"cpu": 1000, "disk": 1000}, "l2": {"cpu": 0, "disk": 1000}}
        self.assertEqual(self.choose(1000, instances, {"cold": 0, "l2": 0, "l1": 0}), ("l1", 0))
        self.assertEqual(self.choose(1000, instances, {"cold": 0, "l2": 0}), ("l2", 200))

    def test_wrapper_uses_the_same_weights(self) -> None:
        instances, work = {"a": {"cpu": 256, "disk": 768}}, Hit(768, 256).work(1000)
        saved = WORK_WEIGHT * (1000 - work)
        self.assertEqual(self.choose(1000, instances, {"a": saved - 1, "b": 0}), ("a", work))
        self.assertEqual(self.choose(1000, instances, {"a": saved + 1, "b": 0}), ("b", 1000))

    def test_spreads_new_prompts_over_an_idle_fleet(self) -> None:
        self.assertEqual({self.choose(1000, {}, {"a": 0, "b": 0})[0] for _ in range(64)}, {"a", "b"})


if __name__ == "__main__":
    unittest.main()
