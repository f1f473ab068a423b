"""Tests of the installation and the activation. interop/in_process/steps_plugin.py tests the repairs."""

import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

PROJECT = Path(__file__).resolve().parents[1]

LOAD_AS_VLLM = """
import importlib.metadata, sys
(plugin,) = importlib.metadata.entry_points(group="vllm.general_plugins")
print(plugin.name, plugin.load()(), "lmcache" in sys.modules)
"""
INSTALL = "import kvctrl_lmcache; kvctrl_lmcache.install()"
REPORT = "import kvctrl_lmcache; print(kvctrl_lmcache.install())"
IMPORT = "from lmcache.v1.cache_engine import LMCacheEngine"


class InstallTest(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.home)
        self.site = self.home / "site"

    def run_command(self, *command: str | Path) -> str:
        env = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")} | {"PYTHONPATH": str(self.site)}
        done = subprocess.run(command, cwd=self.home, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=300)
        self.assertEqual(done.returncode, 0, done.stdout)
        return done.stdout

    def python(self, *statements: str) -> list[str]:
        return self.run_command(sys.executable, "-u", "-c", "\n".join(statements)).splitlines()

    def add_lmcache(self, version: str) -> None:
        """Adds a stand-in that has an engine, but none of the backends."""
        for name, content in {
            f"lmcache-{version}.dist-info/METADATA": f"Name: lmcache\nVersion: {version}\n",
            "lmcache/v1/cache_engine.py": "class LMCacheEngine:\n    def move(self): return 'unmodified'\n",
        }.items():
            (self.site / name).parent.mkdir(parents=True)
            (self.site / name).write_text(content)

    def check_installs(self, requirement: str | Path) -> None:
        self.run_command(sys.executable, "-m", "pip", "install", "--no-index", "--no-build-isolation", "--target", self.site, requirement)
        self.add_lmcache("0.5.6")
        self.assertEqual(self.python(LOAD_AS_VLLM), ["kvctrl_lmcache True False"])

    def test_installs_from_wheel(self) -> None:
        self.run_command(sys.executable, "-m", "flit_core.wheel", "--outdir", self.home, PROJECT)
        (wheel,) = self.home.glob("kvctrl_lmcache-*.whl")
        self.check_installs(wheel)

    def test_installs_from_git_url(self) -> None:
        shutil.copytree(PROJECT, self.home / "clients/lmcache-plugin")
        self.run_command("git", "init")
        self.run_command("git", "add", "clients")
        self.run_command("git", "-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "--no-gpg-sign", "-m", "test")
        self.check_installs(f"git+{self.home.as_uri()}#subdirectory=clients/lmcache-plugin")

    def test_logs_one_line_without_lmcache(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        (line,) = self.python(INSTALL, INSTALL)
        self.assertRegex(line, "inactive.*found none")

    def test_leaves_untested_release_alone(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.6.post1")
        line, result = self.python(INSTALL, IMPORT, "print(LMCacheEngine().move())")
        self.assertRegex(line, "inactive.*found 0.5.6.post1")
        self.assertEqual(result, "unmodified")

    def add_distribution(self, name: str, version: str) -> None:
        (self.site / f"{name}-{version}.dist-info").mkdir()
        (self.site / f"{name}-{version}.dist-info/METADATA").write_text(f"Name: {name}\nVersion: {version}\n")

    def test_accepts_local_versions(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.7.post1+rocm7.2")
        self.add_distribution("vllm", "0.33.0+rocm722")
        self.assertEqual(self.python(REPORT), ["True"])

    def test_warns_of_untested_vllm(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.7.post1")
        self.add_distribution("vllm", "0.34.0")
        line, result = self.python(REPORT)
        self.assertRegex(line, "not been tested with vLLM 0.34.0.*use vLLM 0.33.0 or 0.36.0")
        self.assertEqual(result, "True")

    def test_leaves_the_separate_package_alone(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.7.post1")
        self.add_distribution("lmcache_inprocess", "0.1.0")
        line, result = self.python(REPORT)
        self.assertRegex(line, "inactive.*lmcache_inprocess")
        self.assertEqual(result, "False")

    def test_checks_the_engine_host(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.6")

        def install(value: str) -> list[str]:
            return self.python(f"import os; os.environ['KVCTRL_ENGINE_HOST'] = {value!r}",
                               "try:", f"    {INSTALL}", "except ValueError as error:", "    print(error)")

        for value in "", "10.0.0.5":
            self.assertEqual(install(value), [])
        for value in "gpu-1", "10.0.0.5:8500", "0.0.0.0", "255.255.255.255", "fd00::5":
            (line,) = install(value)
            self.assertIn(f"KVCTRL_ENGINE_HOST is {value!r}: set it to the IPv4 address", line)

    def test_engine_starts_unmodified_if_repairs_cannot_load(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.6")
        for order in (INSTALL, IMPORT), (IMPORT, INSTALL):
            with self.subTest(first=order[0]):
                self.assertEqual(self.python(*order), [], "nothing should happen before an engine is created")
                line, result = self.python(*order, "print(LMCacheEngine().move())")
                self.assertRegex(line, "inactive.*differs from the tested release")
                self.assertEqual(result, "unmodified")


if __name__ == "__main__":
    unittest.main()
