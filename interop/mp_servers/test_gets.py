import unittest
from typing import Any

from mp_servers.gets import differ, parsed


class DifferTest(unittest.TestCase):
    def check(self, theirs: Any, ours: Any, want: dict[str, str]) -> None:
        found: dict[str, str] = {}
        differ("/x", theirs, ours, found)
        self.assertEqual(found, want)

    def test_same(self) -> None:
        for theirs, ours in (
                ({"a": 1.0}, {"a": 1, "more": 2}),
                ({"usage": 0.1 + 0.2}, {"usage": 0.3}),
                ({"registration_time": 1, "seconds_since": 2}, {"registration_time": 3}),
                ([{"key": {"hash": "b"}, "n": 1}, {"key": {"hash": "a"}, "n": 2}], [{"key": {"hash": "a"}, "n": 2}, {"key": {"hash": "b"}, "n": 1}])):
            self.check(theirs, ours, {})

    def test_different(self) -> None:
        for theirs, ours, want in (
                ({"a": {"b": 1}}, {"a": {"b": 2}}, {"/x a b": "1, 2"}),
                ({"a": None}, {}, {"/x a": 'null, "none"'}),
                ({"a": [1]}, {"a": [1, 2]}, {"/x a": "[1], [1, 2]"}),
                ([{"key": "b", "n": 1}, {"key": "a", "n": 2}], [{"key": "a", "n": 2}, {"key": "b", "n": 3}], {"/x 1 n": "1, 3"})):
            self.check(theirs, ours, want)

    def test_metrics(self) -> None:
        text = '# HELP x\nlmcache_coordinator_keys{tier="l1"} 3.0\npython_info 1.0\n'
        self.assertEqual(parsed(text), {'lmcache_coordinator_keys{tier="l1"}': 3.0})


if __name__ == "__main__":
    unittest.main()
