"""Compares the plugin with the source of LMCache and vLLM, and names the repairs to review.

It checks each supported pair that is installed in .interop, or only the one in the directory SITE_PACKAGES. With UPDATE=1, it records
their fingerprints instead. With LONG_TESTS=1, it also has mypy look for the attributes that the plugin uses.
"""

import ast
import importlib.metadata
import os
import re
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

from kvctrl_lmcache import _upstream
from kvctrl_lmcache._patches import Repair, Supply, When
from kvctrl_lmcache._repairs import REPAIRS
from upstream_source import Source

PROJECT = Path(__file__).resolve().parents[1]
PACKAGE = PROJECT / "src/kvctrl_lmcache"
MISSING = "missing"
ADVICE = "Then record the result with: UPDATE=1 scripts/test-engine-plugin.sh test_upstream"


@dataclass(frozen=True)
class Pair:
    release: _upstream.Release
    vllm: str
    source: Source

    def __str__(self) -> str:
        return f"lmcache-{self.release.lmcache}-vllm-{self.vllm}"

    def repairs(self) -> list[Repair]:
        modes = When.ENGINE | When.CONNECTOR | When.LAUNCH | When.ANY_RELEASE | (When.MP if self.vllm == self.release.vllm[0] else When(0))
        return [repair for repair in REPAIRS if repair.when & modes and repair.is_for(self.release)]

    def fingerprints(self) -> dict[str, str]:
        targets = sorted({patch.target for repair in self.repairs() for patch in repair.patches})
        found = {target: self.source.find(_upstream.path(target, self.release)) for target in targets}
        return {target: definition.fingerprint() if definition else MISSING for target, definition in found.items()}


def installed_pairs() -> Iterator[Pair]:
    """Takes a vLLM that has not been tested only from SITE_PACKAGES."""
    given = os.environ.get("SITE_PACKAGES")
    for root in [Path(given)] if given else sorted(PROJECT.parents[1].glob(".interop/*/lib/python*/site-packages")):
        lmcache, vllm = (next((found.version for found in importlib.metadata.distributions(name=name, path=[str(root)])), None)
                         for name in ("lmcache", "vllm"))
        release = next((release for release in _upstream.RELEASES if release.lmcache == lmcache), None)
        if release and vllm and (given or vllm in release.vllm):
            yield Pair(release, vllm, Source(root))
        elif given:
            raise ValueError(f"{root} has LMCache {lmcache} and vLLM {vllm}. It needs a release in _upstream.RELEASES, and any vLLM")


def read_record(path: Path) -> dict[str, str]:
    return dict(line.split(" ", 1) for line in path.read_text().splitlines())


def review(pair: Pair, recorded: dict[str, str]) -> list[str]:
    """Returns each repair whose targets differ from the record, with the differences."""
    current, lines = pair.fingerprints(), []
    for repair in pair.repairs():
        if changed := sorted({patch.target for patch in repair.patches if current[patch.target] != recorded.get(patch.target)}):
            lines += [repair.bug, *(f"    {target}: {recorded.get(target, 'not recorded')} -> {current[target]}" for target in changed)]
    return lines


def names_in_code() -> set[str]:
    """Returns the literal arguments of the calls of _upstream's functions."""
    calls = (node for path in PACKAGE.rglob("*.py") for node in ast.walk(ast.parse(path.read_text()))
             if isinstance(node, ast.Call) and ast.unparse(node.func) in ("_upstream.get", "_upstream.module_of"))
    return {node.value for call in calls for node in ast.walk(call.args[0]) if isinstance(node, ast.Constant) and isinstance(node.value, str)}


def lacking_attributes(pair: Pair) -> list[str]:
    """Returns the types and attributes that the plugin uses, but that the pair lacks. mypy reads only the modules of those types."""
    types = (PACKAGE / "_lmcache.py").read_text()
    types = re.sub(r"from ((?:lmcache|vllm)\S+) import (\w+)",
                   lambda match: f"from {pair.release.locate(f'{match[1]}:{match[2]}').replace(':', ' import ')}", types)
    imports = re.findall(r"from ((?:lmcache|vllm)\S+) import (\w+)", types)
    found = {f"{module}:{name}": pair.source.find(f"{module}:{name}") for module, name in imports}
    modules = {"vllm.config", *(module for module, _ in imports)}.union(*(pair.source.modules_of(kind) for kind in found.values() if kind))
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "_lmcache.py").write_text(types)
        for package in "lmcache", "vllm":
            Path(scratch, package).symlink_to(pair.source.root / package)
        Path(scratch, "mypy.ini").write_text(
            f"[mypy]\nmypy_path = {scratch}\ncache_dir = {os.devnull}\nfollow_imports = skip\nignore_missing_imports = true\n"
            f"[mypy-{','.join(sorted(modules))}]\nfollow_imports = silent\n")
        output = subprocess.run([sys.executable, "-m", "mypy", "--config-file", f"{scratch}/mypy.ini", "--shadow-file", PACKAGE / "_lmcache.py",
                                 f"{scratch}/_lmcache.py", PACKAGE], capture_output=True, text=True, timeout=900).stdout
    if not re.search(r"(checked|found in) \d+ source files", output):
        raise RuntimeError(f"mypy has failed: {output}")
    errors = re.findall(r'"([\w.]+)(?:\[.*?\])?"(?: of "[^"]+")? has no attribute "(\w+)"', output)
    lacking = {f"{owner}.{name}" for owner, name in errors if owner not in ("None", "object") and not name.startswith("kvctrl_")}
    return sorted(lacking | {path for path, kind in found.items() if not kind})


class TableTest(unittest.TestCase):
    def test_wrappers_exist(self) -> None:
        source = Source(PACKAGE.parent)
        for name in {name for repair in REPAIRS for patch in repair.patches for name in patch.uses if name.startswith("_")}:
            self.assertIsNotNone(source.find(f"{PACKAGE.name}.{':'.join(name.rsplit('.', 1))}"), name)

    def test_names_are_listed_and_used(self) -> None:
        used = {name for repair in REPAIRS for patch in repair.patches for name in (patch.target, *patch.uses) if not name.startswith("_")}
        self.assertEqual({name.partition(".")[0] for name in used | names_in_code()}, set(_upstream.NAMES))

    def test_no_other_module_imports_upstream(self) -> None:
        for path in PACKAGE.rglob("*.py"):
            if path.name not in ("_lmcache.py", "_upstream.py"):
                self.assertNotRegex(path.read_text(), r"""(?m)(^\s*(from|import) |import_module\(f?["'])(lmcache|vllm|nixl)\b""", path)


class PairTest(unittest.TestCase):
    def setUp(self) -> None:
        self.pairs = PAIRS
        if not self.pairs:
            self.skipTest("no supported pair of vLLM and LMCache is installed in .interop; make interop-vllm installs them")

    def test_names_exist(self) -> None:
        in_code = {name for name in names_in_code() if not _upstream.path(name).startswith("nixl")}
        for pair in self.pairs:
            patches = [patch for repair in pair.repairs() for patch in repair.patches]
            names = {name for patch in patches for name in (patch.owner if isinstance(patch, Supply) else patch.target, *patch.uses)}
            missing = [name for name in names | in_code if not name.startswith("_") and not pair.source.find(_upstream.path(name, pair.release))]
            self.assertEqual(missing, [], f"{pair} lacks these names")

    def test_targets_are_unchanged(self) -> None:
        recommended = _upstream.RELEASES[0]
        for pair in self.pairs:
            path = PROJECT / f"tests/upstream/{pair}.txt"
            if os.environ.get("UPDATE"):
                path.write_text("".join(f"{target} {fingerprint}\n" for target, fingerprint in pair.fingerprints().items()))
            if not path.exists():
                path = path.with_name(f"{Pair(recommended, recommended.vllm[0], pair.source)}.txt")
            with self.subTest(str(pair)):
                if lines := review(pair, read_record(path)):
                    self.fail("\n".join([f"Review these repairs, whose targets differ from {path.name}:", *lines, ADVICE]))

    @unittest.skipUnless(os.environ.get("LONG_TESTS"), "mypy takes some seconds for each pair; set LONG_TESTS=1")
    def test_attributes_exist(self) -> None:
        lines = (PROJECT / "tests/upstream/optional-attributes.txt").read_text().splitlines()
        optional = {line.split()[0] for line in lines if line and not line.startswith("#")}
        for pair in self.pairs:
            with self.subTest(str(pair)):
                lacking = [name for name in lacking_attributes(pair) if not any(fnmatch(name, pattern) for pattern in optional)]
                self.assertFalse(lacking, "the pair lacks these types or attributes")


class ReviewTest(unittest.TestCase):
    """Edits a stand-in for vLLM's scheduler."""

    SCHEDULER = "from .interface import Base\n\nclass Scheduler(Base):\n    def add_request(self, request):\n        return 1\n"
    BASE = "class Base:\n    def _connector_finished(self, request):\n        return 2\n"

    def pair(self, old: str = "", new: str = "") -> Pair:
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        (directory := Path(scratch.name, "vllm/v1/core/sched")).mkdir(parents=True)
        for name, text in ("scheduler.py", self.SCHEDULER), ("interface.py", self.BASE):
            (directory / name).write_text(text.replace(old, new))
        return Pair(_upstream.RELEASES[0], _upstream.RELEASES[0].vllm[0], Source(Path(scratch.name)))

    def test_names_the_repair_of_a_changed_target(self) -> None:
        recorded = self.pair().fingerprints()
        for old, new, target in (("return 1", "return 3", "add_request"), ("return 2", "return 3", "_connector_finished"),
                                 ("add_request(self,", "add_request(self, *,", "add_request"), ("add_request", "admit", "add_request"),
                                 ("def add_request", "async def add_request", "add_request")):
            bugs = [repair.bug for repair in REPAIRS if any(patch.target == f"Scheduler.{target}" for patch in repair.patches)]
            self.assertEqual([line for line in review(self.pair(old, new), recorded) if not line.startswith(" ")], bugs, new)

    def test_ignores_comments_and_annotations(self) -> None:
        edited = self.pair("request):\n", 'request: object) -> int:\n        """Text."""\n        # A comment.\n')
        self.assertEqual(review(edited, self.pair().fingerprints()), [])


PAIRS = list(installed_pairs())

if __name__ == "__main__":
    unittest.main()
