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
            subprocess.run([sys.executable, "-m", "flit_core.wheel", "--outdir", directory, PACKAGE], check=True, capture_output=True)
            (wheel,) = os.listdir(directory)
            path = os.path.join(directory, wheel)
            self.assertLessEqual({"kvctrl/py.typed", "kvctrl/production_stack.py"}, set(zipfile.ZipFile(path).namelist()))
            self.assertIn(f"kvctrl-{kvctrl.__version__}.dist-info/licenses/LICENSE", zipfile.ZipFile(path).namelist())
            command = [sys.executable, "-c", "import kvctrl; print(kvctrl.__file__)"]
            printed = subprocess.run(command, env=os.environ | {"PYTHONPATH": path}, check=True, capture_output=True, text=True).stdout
            self.assertTrue(printed.startswith(path), printed)


if __name__ == "__main__":
    unittest.main()
