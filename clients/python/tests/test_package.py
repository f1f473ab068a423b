import importlib.util
import os
import subprocess
import sys
import tempfile
import unittest
import zipfile

import kvctrl

PACKAGE = os.path.join(os.path.dirname(os.path.abspath(__file__)), "..")


@unittest.skipIf(importlib.util.find_spec("flit_core") is None, "flit_core, which builds the package, is not installed")
class WheelTest(unittest.TestCase):
    def test_whole(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            build = [sys.executable, "-m", "flit_core.wheel", "--outdir", directory, PACKAGE]
            subprocess.run(build, check=True, capture_output=True)
            (wheel,) = os.listdir(directory)
            path = os.path.join(directory, wheel)

            files = zipfile.ZipFile(path).namelist()
            self.assertIn("kvctrl/py.typed", files)
            self.assertIn("kvctrl/production_stack.py", files)
            self.assertIn(f"kvctrl-{kvctrl.__version__}.dist-info/licenses/LICENSE", files)

            # The package can be imported from the wheel.
            command = [sys.executable, "-c", "import kvctrl; print(kvctrl.__file__)"]
            env = os.environ | {"PYTHONPATH": path}
            printed = subprocess.run(command, env=env, check=True, capture_output=True, text=True).stdout
            self.assertTrue(printed.startswith(path), printed)


if __name__ == "__main__":
    unittest.main()
