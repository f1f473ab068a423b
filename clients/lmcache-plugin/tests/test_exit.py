"""Tests which processes are ended by force after a failed start."""

import subprocess
import sys
import textwrap
import unittest

PROGRAM = """
import concurrent.futures, multiprocessing, sys, threading
from kvctrl_lmcache._worker import _exit

def main():
    _exit.EXIT_SECONDS = 0
    _exit.watch()
{statements}

if name := {name!r}:
    process = multiprocessing.get_context("fork").Process(target=main, name=name)
    process.start()
    process.join()
else:
    main()
"""
STUCK_THREAD = "threading.Thread(target=threading.Event().wait).start()"
STUCK_POOL = "concurrent.futures.ThreadPoolExecutor().submit(threading.Event().wait)"
# This thread outlives the main thread. If the plugin has decided to end the process, the thread waits for that.
WORKING_THREAD = """
def work():
    threading.main_thread().join()
    if _exit._must_exit.is_set():
        threading.Event().wait()

threading.Thread(target=work).start()
"""


def is_forced(*statements: str, subprocess_name: str = "") -> bool:
    """Runs the statements in PROGRAM, or in a subprocess of it, and reports whether the plugin ends that process."""
    body = textwrap.indent("\n".join(statements), "    ")
    program = PROGRAM.format(statements=body, name=subprocess_name)
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120)
    return "ends this process" in result.stderr


class ExitTest(unittest.TestCase):
    def test_uncaught_error_ends_a_process_despite_lmcaches_threads(self) -> None:
        for thread, name in (STUCK_THREAD, ""), (STUCK_POOL, ""), (STUCK_THREAD, "trainer"):
            self.assertTrue(is_forced(thread, "raise ValueError", subprocess_name=name), (thread, name))

    def test_vllms_processes_end_although_they_catch_the_error(self) -> None:
        for name in "EngineCore", "EngineCore_DP1", "VllmWorker-0":
            self.assertTrue(is_forced(STUCK_THREAD, subprocess_name=name), name)

    def test_program_that_handles_the_error_keeps_its_threads(self) -> None:
        for name in "", "trainer":
            self.assertFalse(is_forced(WORKING_THREAD, subprocess_name=name), name)

    def test_started_engine_keeps_its_threads(self) -> None:
        statements = WORKING_THREAD, "_exit.mark_started()", "raise ValueError"
        self.assertFalse(is_forced(*statements, subprocess_name="EngineCore"))
