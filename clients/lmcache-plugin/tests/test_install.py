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
CONNECTORS = "vllm/distributed/kv_transfer/kv_connector"
VLLM = {
    f"{CONNECTORS}/v1/base.py": "class KVConnectorBase_V1:\n    def __init__(self, vllm_config): pass\n",
    f"{CONNECTORS}/factory.py": """
from types import SimpleNamespace
from .v1.base import KVConnectorBase_V1

class KVConnectorFactory:
    @classmethod
    def create_connector(cls, *names, **extra):
        config = SimpleNamespace(kv_transfer_config=SimpleNamespace(get_from_extra_config=extra.get))
        return [type(name, (KVConnectorBase_V1,), {})(vllm_config=config) for name in names]  # as in a MultiConnector
""",
}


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
        self.add_distribution("lmcache", version)
        self.add_files({"lmcache/v1/cache_engine.py": "class LMCacheEngine:\n    pass\n"})

    def add_files(self, files: dict[str, str]) -> None:
        for name, content in files.items():
            (self.site / name).parent.mkdir(parents=True, exist_ok=True)
            (self.site / name).write_text(content)

    def refusal(self, *statements: str) -> str:
        """Returns the ValueError of the last statement, which must also be the only line of the log."""
        logged, raised = self.python(*statements[:-1], "try:", f"    {statements[-1]}", "except ValueError as error:", "    print(error)")
        self.assertEqual(logged, raised)
        return raised

    def connector_statements(self, arguments: str) -> list[str]:
        self.add_files(VLLM)
        return [INSTALL, f"from {CONNECTORS.replace('/', '.')}.factory import KVConnectorFactory",
                f"KVConnectorFactory.create_connector({arguments})"]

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

    def test_engine_without_lmcache_starts_silently(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        statements = self.connector_statements("'NixlConnector'")
        self.assertEqual(self.python(*statements), [])
        self.add_lmcache("0.5.8")
        self.assertEqual(self.python(*statements), [])

    def test_refuses_unsupported_release(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.6.post1")
        self.assertEqual(self.python(REPORT), ["False"])
        for statements in ([INSTALL, IMPORT, "LMCacheEngine()"], self.connector_statements("'LMCacheConnectorV1'"),
                           self.connector_statements("'NixlConnector', 'LMCacheMPConnector'")):
            self.assertRegex(self.refusal(*statements), r"\(0.5.6.post1\). Install LMCache 0.5.7.post1 with vLLM 0.33.0, or .* uninstall")

    def test_refuses_connectors_that_no_repair_reaches(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.6")
        for arguments, reason in (("'LMCacheConnectorV1', use_native=True", "Remove use_native"),
                                  ("'NixlConnector', 'LMCacheMPConnectorUpstream'", "vLLM's own copy of LMCache's MP connector"),
                                  ("'NixlConnector', 'PatchedLMCacheConnector'", "PatchedLMCacheConnector does not build on LMCache's own")):
            self.assertIn(reason, self.refusal(*self.connector_statements(arguments)))

    def test_vllms_connector_finds_the_moved_module(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.7.post1")
        self.add_files({**VLLM, "lmcache/inprocess/integration/vllm/vllm_v1_adapter.py": "NAME = __name__\n"})
        lines = self.python(*self.connector_statements("")[:2],
                            "from kvctrl_lmcache import _activation; _activation._reached = _activation.When.CONNECTOR",
                            "KVConnectorFactory.create_connector('LMCacheConnectorV1')",
                            "from lmcache.integration.vllm.vllm_v1_adapter import NAME; print(NAME)")
        self.assertEqual(lines, ["lmcache.inprocess.integration.vllm.vllm_v1_adapter"])

    def add_distribution(self, name: str, version: str) -> None:
        self.add_files({f"{name}-{version}.dist-info/METADATA": f"Name: {name}\nVersion: {version}\n"})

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

    def test_refuses_the_separate_package(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.7.post1")
        self.add_distribution("lmcache_inprocess", "0.1.0")
        self.assertIn("lmcache_inprocess has replaced", self.refusal(INSTALL, IMPORT, "LMCacheEngine()"))

    def test_names_the_upgrade_of_a_replaced_release(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        for version in "0.5.8", "0.5.9.post1":
            self.add_lmcache(version)
            self.assertIn("Upgrade it with: pip install lmcache==0.6.0 lmcache_inprocess==0.1.0rc5",
                          self.refusal(*self.connector_statements("'LMCacheMPConnector'")))
            shutil.rmtree(self.site / f"lmcache-{version}.dist-info")

    def test_only_in_process_mode_needs_the_separate_package(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.6.0")
        for version in "none", "0.1.0rc2":
            if version != "none":
                self.add_distribution("lmcache_inprocess", version)
            self.assertIn(f"needs lmcache_inprocess 0.1.0rc5, but this engine has {version}. Install it with: pip install",
                          self.refusal(*self.connector_statements("'LMCacheConnectorV1'")))
            self.assertEqual(self.python("from kvctrl_lmcache import _refusals; _refusals.check_release(is_in_process=False)"), [])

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

    def test_refuses_if_a_repair_finds_no_target(self) -> None:
        shutil.copytree(PROJECT / "src", self.site)
        self.add_lmcache("0.5.6")
        for order in (INSTALL, IMPORT), (IMPORT, INSTALL):
            with self.subTest(first=order[0]):
                self.assertEqual(self.python(*order), [], "nothing should happen before an engine is created")
                self.assertRegex(self.refusal(*order, "LMCacheEngine()"), "lacks something that it needs: No module named .* vLLM 0.32.0")


if __name__ == "__main__":
    unittest.main()
