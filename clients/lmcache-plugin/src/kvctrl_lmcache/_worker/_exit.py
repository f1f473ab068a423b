"""Makes sure that a process exits after a failed start, so that its supervisor notices.

Python waits for all threads, and LMCache leaves two kinds running: the event loop of a storage that has failed to start, and the
thread that closes a P2P channel. vLLM kills such a process only if the engine has finished starting.
"""

import concurrent.futures.thread  # noqa: F401 (Its exit hook waits for threads too, and the last one to be registered runs first.)
import functools
import logging
import os
import threading
import time

EXIT_SECONDS = 10.0

_logger = logging.getLogger(__package__)
_is_exiting, _has_started = threading.Event(), threading.Event()


@functools.cache
def watch() -> None:
    threading.Thread(target=_force_exit, name="kvctrl-exit", daemon=True).start()
    threading._register_atexit(_is_exiting.set)  # type: ignore[attr-defined]  # The module atexit would wait for those threads first.


def mark_started() -> None:
    _has_started.set()


def _force_exit() -> None:
    _is_exiting.wait()
    if _has_started.is_set():
        return
    time.sleep(EXIT_SECONDS)
    _logger.warning("kvctrl-lmcache ends this process, because LMCache's threads are still running after the failed start")
    os._exit(1)
