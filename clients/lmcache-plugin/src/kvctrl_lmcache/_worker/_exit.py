"""Makes sure that a process exits after a failed start, so that its supervisor notices.

Python waits for all threads, and LMCache leaves two kinds running: the event loop of a storage that has failed to start, and the
thread that closes a P2P channel. vLLM kills such a process only if the engine has finished starting.

A program that embeds vLLM can handle the error and carry on, so it is ended only after an uncaught one.
"""

import concurrent.futures.thread  # noqa: F401 (Its exit hook waits for threads too, and the last one to be registered runs first.)
import functools
import logging
import multiprocessing
import os
import sys
import threading
import time
import traceback

EXIT_SECONDS = 10.0
VLLM_PROCESSES = "EngineCore", "VllmWorker"  # how their names begin

_logger = logging.getLogger(__package__)
_must_exit, _has_started = threading.Event(), threading.Event()


@functools.cache
def watch() -> None:
    threading.Thread(target=_force_exit, name="kvctrl-exit", daemon=True).start()
    threading._register_atexit(_on_exit)  # type: ignore[attr-defined]  # The module atexit would wait for those threads first.


def mark_started(_worker: object = None) -> None:
    _has_started.set()


def _on_exit() -> None:
    is_vllm_process = multiprocessing.current_process().name.startswith(VLLM_PROCESSES)
    if not _has_started.is_set() and (is_vllm_process or _has_uncaught_error()):
        _must_exit.set()


def _has_uncaught_error() -> bool:
    """In a subprocess, multiprocessing catches the error, and keeps only an exit code in the function that has called us."""
    callers = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return hasattr(sys, "last_value") or any(frame.f_code.co_name == "_bootstrap" and frame.f_locals.get("exitcode") for frame in callers)


def _force_exit() -> None:
    _must_exit.wait()
    time.sleep(EXIT_SECONDS)
    _logger.warning("kvctrl-lmcache ends this process, because LMCache's threads are still running after the failed start")
    os._exit(1)
