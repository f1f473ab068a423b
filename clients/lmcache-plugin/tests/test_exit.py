"""Tests that only a process whose engine has not started is ended by force."""

import subprocess
import sys
import unittest

PROGRAM = """
import concurrent.futures, threading
from kvctrl_lmcache._worker import _exit
_exit.EXIT_SECONDS = 0
_exit.watch()
"""


def exit_code(*statements: str) -> int:
    return subprocess.run([sys.executable, "-c", PROGRAM + "\n".join(statements)], capture_output=True, timeout=120).returncode


class ExitTest(unittest.TestCase):
    def test_failed_start_ends_despite_lmcaches_threads(self) -> None:
        self.assertEqual(exit_code("threading.Thread(target=threading.Event().wait).start()"), 1)
        self.assertEqual(exit_code("concurrent.futures.ThreadPoolExecutor().submit(threading.Event().wait)"), 1)

    def test_started_engine_keeps_its_threads(self) -> None:
        wait_for_watcher = "(watcher,) = (thread for thread in threading.enumerate() if thread.daemon)"
        self.assertEqual(exit_code(wait_for_watcher, "_exit.mark_started()", "threading.Thread(target=watcher.join).start()"), 0)
