import os
import sys
import unittest
from dataclasses import asdict

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), "..", "interop"))

import document
import document_secured
from document_routing import router_row_name
from legs import Row, go_figures, of


class TableTest(unittest.TestCase):

    def line(self, row):
        leg = {"date": "2026-12-17", "machine": "m", "commands": ["c"], "notes": [], "rows": [asdict(row)]}
        return next(line for line in document.table({"lookup": leg}).splitlines() if line.startswith("| P"))

    def test_ratios(self):
        for row, want in (
                (Row.times("P1", "more is better", "/s", 26500, 1325, 20),
                 "| P1 | more is better | 1,320/s | 26,500/s | 20x | 20x | yes | 2026-12-17 |"),
                (Row.times("P1", "less is better", "ms", 0.7, 5.9, 0.1),
                 "| P1 | less is better | 5.9 ms | 0.7 ms | 0.119x | at most 0.1x | **no** | 2026-12-17 |"),
                (Row.times("P3", "alone", "/s", 2_345_678, None, 2),
                 "| P3 | alone | - | 2,350,000/s | - | 2x | - | 2026-12-17 |"),
                (Row.most("P4", "a limit", "B", 31.96, 32, 86.4), "| P4 | a limit | 86.4 B | 32 B | 0.37x | at most 32 | yes | 2026-12-17 |"),
                (Row.most("P2", "not printed", "us", None, 0.1), "| P2 | not printed | - | - | - | at most 0.1 | - | 2026-12-17 |"),
                (Row.most("P2", "none", "", 0, 0), "| P2 | none | - | 0 | - | at most 0 | yes | 2026-12-17 |")):
            self.assertEqual(self.line(row), want)


class PageTest(unittest.TestCase):

    def test_rows(self):
        """Every row that the page shows is one that a leg writes, and the page is what is made of them."""
        legs = document.load(document.RESULTS)
        for leg, what, _ in document.SHOWN:
            if leg in legs:
                self.assertIn(what, [row["what"] for row in legs[leg]["rows"]])
        for page, text in document.pages(legs).items():
            with open(page) as f:
                self.assertEqual(f.read(), text)


class SecuredTest(unittest.TestCase):

    def leg(self, *measures: str) -> dict[str, object]:
        names = document_secured
        return {"rows": [asdict(Row("P1", names.row_name(work, setup, measure), "µs" if measure == names.CPU else "/s", ours, lmcache))
                         for measure in measures
                         for work, secured, lmcache in ((names.LOOKUP, 60, 600), (names.QUERY, 70, None))
                         for setup, ours in ((names.SECURED, secured), (names.PLAINTEXT, 50))]}

    def test_conclusion_is_about_the_controller(self) -> None:
        conclusion = document_secured.conclusion(self.leg(document_secured.CPU))
        self.assertIn("takes 1.2 times the CPU time", conclusion)
        self.assertIn("needs 10 times as much", conclusion)

    def test_busy_machine_shows_only_cpu_time(self) -> None:
        busy = document_secured.section(self.leg(document_secured.CPU), document.value)
        self.assertIn("| `POST /lookup` (in-process engines) | 600 µs | 60 µs | 50 µs |", busy)
        self.assertIn(document_secured.BUSY, busy)
        self.assertNotIn("| Throughput |", busy)
        idle = document_secured.section(self.leg(document_secured.CPU, document_secured.THROUGHPUT), document.value)
        self.assertIn("| `POST /query` | - | 70/s | 50/s |", idle)
        self.assertNotIn(document_secured.BUSY, idle)


class QuotedFiguresTest(unittest.TestCase):

    def setUp(self):
        self.legs = document.load(document.RESULTS)

    def test_figures_agree_with_the_data(self):
        for page, figures in document.quoted_figures(self.legs).items():
            with open(page) as f:
                text = f.read()
            self.assertEqual(text, document.with_figures(text, figures), "run python3 bench/document.py")

    def updated(self, page: str) -> str:
        with open(page) as f:
            return document.with_figures(f.read(), document.quoted_figures(self.legs)[page])

    def set_row(self, leg, what, value):
        next(row for row in self.legs[leg]["rows"] if row["what"] == what)["ours"] = value

    def test_failover_figure_follows_the_data(self):
        self.set_row(*document.FREEZE_ROW, 12.34)
        self.assertIn("[12.3 seconds]", self.updated(document.README))

    def test_routing_figure_uses_the_best_baseline(self):
        for best in ("precise", "precise:affinity", "approximate"):
            with self.subTest(best):
                self.legs = document.load(document.RESULTS)
                for seed, goodput in enumerate((10, 20, 20, 30), 1):
                    self.set_row("routers", router_row_name("rollout", 1, "precise+kvctrl", seed, "goodput"), goodput)
                    self.set_row("routers", router_row_name("rollout", 1, best, seed, "goodput"), 10)
                self.assertIn("[2.0 times as many requests]", self.updated(document.MP_OVERVIEW))
                self.assertIn("1.0 to 3.0 times", document.pages(self.legs)[document.PAGE])

    def test_missing_figure_is_an_error(self):
        with self.assertRaisesRegex(ValueError, "0 links"):
            document.with_figures("[0.6 seconds](docs/benchmarks.md)", {"failover-time": "0.7 seconds"})


class GoFiguresTest(unittest.TestCase):

    def test_units(self):
        figures = go_figures("goos: linux\n"
                             "BenchmarkHolders/hit-beside-2  \t 100\t 95.5 ns/op\t 0 B/op\t 0 allocs/op\n"
                             "BenchmarkFailover_Kill  1: leader 2 of 3, mutations through 1: 611ms\n"
                             "BenchmarkVisibility: 1000 admits pushed to a follower\n"
                             "BenchmarkFailover_Kill-2  1  610.0 p50-ms  1200 worst-ms\n"
                             "PASS\n")
        self.assertEqual(of(figures, "BenchmarkHolders/hit-beside", "ns/op", 1000), 0.0955)
        self.assertEqual(of(figures, "BenchmarkFailover_Kill", "p50-ms"), 610)
        self.assertIsNone(of(figures, "BenchmarkOther", "ns/op"))


if __name__ == "__main__":
    unittest.main()
