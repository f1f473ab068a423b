"""Compares the plugin with the source of LMCache and vLLM, and names the repairs and the code to review.

It checks each supported pair that is installed in .interop, or only the one in the directory SITE_PACKAGES. With UPDATE=1, it records
their fingerprints instead. With LONG_TESTS=1, it also has mypy look for the attributes that the plugin uses.
"""

import ast
import dataclasses
import functools
import importlib.metadata
import os
import re
import subprocess
import sys
import tempfile
import unittest
from collections.abc import Iterator
from fnmatch import fnmatch
from pathlib import Path

import upstream_names
from kvctrl_lmcache import _upstream
from kvctrl_lmcache._patches import Repair, Supply, When
from kvctrl_lmcache._repairs import REPAIRS
from upstream_source import Source

PROJECT = Path(__file__).resolve().parents[1]
PACKAGE = PROJECT / "src/kvctrl_lmcache"
RECORDS = PROJECT / "tests/upstream"
MISSING = "missing"
FOREIGN = "-"  # in names-in-strings.txt, the module of a name that neither LMCache nor vLLM defines
ADVICE = "Then record the result with: UPDATE=1 scripts/test-engine-plugin.sh test_upstream"


@dataclasses.dataclass(frozen=True)
class Pair:
    release: _upstream.Release
    vllm: str
    source: Source

    def __str__(self) -> str:
        return f"lmcache-{self.release.lmcache}-vllm-{self.vllm}"

    def repairs(self) -> list[Repair]:
        modes = When.ENGINE | When.CONNECTOR | When.LAUNCH | When.ANY_RELEASE | (When(0) if self.vllm in self.release.without_mp else When.MP)
        return [repair for repair in REPAIRS if repair.when & modes and repair.is_for(self.release)]

    def targets(self) -> list[str]:
        return sorted({patch.target for repair in self.repairs() for patch in repair.patches})

    def record(self) -> dict[str, str]:
        """Returns the fingerprint of each target, and what defines each name that the plugin has in a string."""
        found = {target: self.source.find(_upstream.path(target, self.release)) for target in self.targets()}
        record = {target: definition.fingerprint() if definition else MISSING for target, definition in found.items()}
        for path in paths_in_strings():
            module, _, pattern = self.release.locate(path).partition(":")
            record[path] = " ".join(self.source.owners(module, pattern)) or MISSING
        return record


@functools.cache
def names_in_strings() -> list[tuple[str, str]]:
    """Returns the modules and names in names-in-strings.txt."""
    rows = (line.partition("#")[0].split() for line in (RECORDS / "names-in-strings.txt").read_text().splitlines())
    return [(row[0], name) for row in rows for name in row[1:]]


def paths_in_strings() -> list[str]:
    return sorted(f"{module}:{name}" for module, name in names_in_strings() if module != FOREIGN)


def supported_pairs() -> list[Pair]:
    """Returns pairs without a source."""
    return [Pair(release, vllm, Source(Path(os.devnull))) for release in _upstream.RELEASES for vllm in release.vllm]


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


def read_records() -> dict[str, dict[str, str]]:
    """Returns the record of each pair, by its name."""
    return {path.stem: dict(line.split(" ", 1) for line in path.read_text().splitlines()) for path in sorted(RECORDS.glob("lmcache-*.txt"))}


def baseline(pair: Pair, records: dict[str, dict[str, str]]) -> str:
    """Returns the name of the pair's own record, or else of the nearest one, which leaves the least to review."""
    current = pair.record().items()
    return str(pair) if str(pair) in records else min(records, key=lambda name: len(current ^ records[name].items()))


def review(pair: Pair, recorded: dict[str, str]) -> list[str]:
    """Returns each repair whose targets differ from the record, and each name in a string that does, with the differences."""
    current = pair.record()
    changes = {key: f"    {key}: {recorded.get(key, 'not recorded')} -> {value}" for key, value in current.items() if value != recorded.get(key)}
    lines = []
    for repair in pair.repairs():
        if changed := sorted({changes[patch.target] for patch in repair.patches if patch.target in changes}):
            lines += [repair.bug, *changed]
    if changed := [changes[path] for path in paths_in_strings() if path in changes]:
        lines += ["The code that has these names in strings", *changed]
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

    def test_a_new_release_inherits_every_repair(self) -> None:
        for release in _upstream.RELEASES:
            successor = dataclasses.replace(release, lmcache=f"{release.lmcache}.post9")
            self.assertEqual(Pair(successor, "9.0", Source(Path(os.devnull))).repairs(), list(REPAIRS))

    def test_exemptions_name_some_of_the_supported_releases(self) -> None:
        supported = {release.lmcache for release in _upstream.RELEASES}
        for repair in REPAIRS:
            self.assertLess(set(repair.not_for), supported, repair.bug)

    def test_names_in_strings_are_listed_and_used(self) -> None:
        listed = {name.strip("*") for _, name in names_in_strings()}
        readers = upstream_names.read_by(PACKAGE)
        self.assertEqual({name: files for name, files in readers.items() if name not in listed}, {}, "add these to upstream/names-in-strings.txt")
        code = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
        self.assertEqual([name for name in listed - set(readers) if f'"{name}"' not in code], [], "remove these from upstream/names-in-strings.txt")

    def test_no_other_module_imports_upstream(self) -> None:
        for path in PACKAGE.rglob("*.py"):
            if path.name not in ("_lmcache.py", "_upstream.py"):
                self.assertNotRegex(path.read_text(), r"""(?m)(^\s*(from|import) |import_module\(f?["'])(lmcache|vllm|nixl)\b""", path)


@unittest.skipIf(os.environ.get("UPDATE"), "the records are being replaced")
class RecordTest(unittest.TestCase):
    """Covers the pairs that are not installed too."""

    def test_each_supported_pair_has_a_complete_record(self) -> None:
        records = read_records()
        self.assertEqual(set(records), set(map(str, supported_pairs())), "each pair in _upstream.RELEASES has a record, and no other")
        for pair in supported_pairs():
            self.assertEqual(set(records[str(pair)]), {*pair.targets(), *paths_in_strings()}, f"record {pair} again")

    def test_each_name_in_a_string_exists_in_some_pair(self) -> None:
        records = read_records().values()
        self.assertEqual([path for path in paths_in_strings() if all(record.get(path) == MISSING for record in records)], [])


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
        for pair in self.pairs:
            if os.environ.get("UPDATE"):
                (RECORDS / f"{pair}.txt").write_text("".join(f"{key} {value}\n" for key, value in pair.record().items()))
            records = read_records()
            name = baseline(pair, records)
            with self.subTest(str(pair)):
                if lines := review(pair, records[name]):
                    self.fail("\n".join([f"Review what differs from {name}.txt:", *lines, ADVICE]))

    @unittest.skipUnless(os.environ.get("LONG_TESTS"), "mypy takes some seconds for each pair; set LONG_TESTS=1")
    def test_attributes_exist(self) -> None:
        lines = (RECORDS / "optional-attributes.txt").read_text().splitlines()
        optional = {line.split()[0] for line in lines if line and not line.startswith("#")}
        for pair in self.pairs:
            with self.subTest(str(pair)):
                lacking = [name for name in lacking_attributes(pair) if not any(fnmatch(name, pattern) for pattern in optional)]
                self.assertFalse(lacking, "the pair lacks these types or attributes")


class ReviewTest(unittest.TestCase):
    """Edits a stand-in for vLLM's scheduler and settings."""

    SCHEDULER = "from .interface import Base\n\nclass Scheduler(Base):\n    def add_request(self, request):\n        return 1\n"
    BASE = "class Base:\n    def _connector_finished(self, request):\n        return 2\n"
    SETTINGS = "class CacheConfig:\n    kv_cache_dtype_skip_layers: list[str]\n\nclass OtherConfig:\n    other: int\n"

    def pair(self, old: str = "", new: str = "") -> Pair:
        scratch = tempfile.TemporaryDirectory()
        self.addCleanup(scratch.cleanup)
        for name, text in ("v1/core/sched/scheduler", self.SCHEDULER), ("v1/core/sched/interface", self.BASE), ("config/cache", self.SETTINGS):
            (path := Path(scratch.name, f"vllm/{name}.py")).parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text.replace(old, new))
        return Pair(_upstream.RELEASES[0], _upstream.RELEASES[0].vllm[0], Source(Path(scratch.name)))

    def test_names_the_repair_of_a_changed_target(self) -> None:
        recorded = self.pair().record()
        for old, new, target in (("return 1", "return 3", "add_request"), ("return 2", "return 3", "_connector_finished"),
                                 ("add_request(self,", "add_request(self, *,", "add_request"), ("add_request", "admit", "add_request"),
                                 ("def add_request", "async def add_request", "add_request")):
            bugs = [repair.bug for repair in REPAIRS if any(patch.target == f"Scheduler.{target}" for patch in repair.patches)]
            self.assertEqual([line for line in review(self.pair(old, new), recorded) if not line.startswith(" ")], bugs, new)

    def test_ignores_comments_and_annotations(self) -> None:
        edited = self.pair("request):\n", 'request: object) -> int:\n        """Text."""\n        # A comment.\n')
        self.assertEqual(review(edited, self.pair().record()), [])

    def test_names_a_setting_that_disappears_moves_or_appears(self) -> None:
        recorded = self.pair().record()
        for old, new, change in (("skip_layers", "skipped_layers", "kv_cache_dtype_skip_layers: CacheConfig -> missing"),
                                 ("class CacheConfig", "class LayerConfig", "kv_cache_dtype_skip_layers: CacheConfig -> LayerConfig"),
                                 ("other: int", "def __init__(self): self.mamba_cache_dtype = 1", "mamba_cache_dtype: missing -> OtherConfig")):
            self.assertEqual(review(self.pair(old, new), recorded)[1:], [f"    vllm.config.cache:{change}"])

    def test_compares_with_its_own_record_or_else_the_nearest(self) -> None:
        pair = self.pair()
        records = {"far": self.pair("return", "yield").record(), "near": self.pair("return 1", "return 3").record(), "empty": {}}
        self.assertEqual(baseline(pair, records), "near")
        self.assertEqual(baseline(pair, records | {str(pair): {}}), str(pair))


class NamesTest(unittest.TestCase):
    def test_finds_each_way_to_name_an_attribute(self) -> None:
        for code, expected in {
            'return getattr(x, "a", None), hasattr(x, "b"), getattr(x, "kvctrl_own"), x.get("other")': "a b",
            'return vars(x)["a"], vars(x).get("b"), "c" in vars(x), vars(x).keys() & {"d"}': "a b c d",
            'return [getattr(x, name) for name in LISTED], [name for name in ("other",)]': "a b",
            'for name in (*_lists.LISTED, "c"): hasattr(x, name)': "a b c",
            'names = LISTED + (("c",) if x else ()); return [getattr(x, name) for name in names]': "a b c",
            "return [getattr(getattr(x, part), name) for part, names in TABLE.items() for name in names]": "a c",
            'return getattr(x, x.name("other"))': "_code.py:x.name('other')",
        }.items():
            with self.subTest(code), tempfile.TemporaryDirectory() as package:
                Path(package, "_lists.py").write_text('LISTED, TABLE = ("a", "b"), {"c": ("a",)}')
                Path(package, "_code.py").write_text(f"def read(x):\n    {code}")
                self.assertEqual(sorted(upstream_names.read_by(Path(package))), expected.split())


PAIRS = list(installed_pairs())

if __name__ == "__main__":
    unittest.main()
