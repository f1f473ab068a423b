"""Forks standalone engines with the plugin from one import of LMCache. Each stores new prompts until its process ends.

Runs inside the virtual environment. Prints "ready" after its imports, and then answers each line of its input, a JSON list, with one line:

    ["start", NAME, LOG, CONFIG]   the id of a new process
    ["end", [NAME, ...], SIGNAL]   "ended", once these processes have
"""

import contextlib
import importlib
import itertools
import json
import os
import runpy
import signal
import sys
import threading
import time
import traceback
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "clients/lmcache-plugin/src"))
CHUNK = 256
STORE_INTERVAL_SECONDS = 0.25
STANDALONE = os.environ["INTEROP_STANDALONE"]

with contextlib.redirect_stdout(sys.stderr):
    assert importlib.import_module("kvctrl_lmcache").install()
    importlib.import_module(STANDALONE + ".__main__")
    importlib.import_module(os.environ["INTEROP_MODULES"] + ".cache_controller.worker")
    builder = importlib.import_module(os.environ["INTEROP_MODULES"] + ".cache_engine").LMCacheEngineBuilder


def store_prompts() -> None:
    for start in itertools.count(0, CHUNK):
        time.sleep(STORE_INTERVAL_SECONDS)
        for engine in list(builder._instances.values()):
            if engine.storage_manager:
                engine.store(tokens=list(range(start, start + CHUNK)))


def run_engine(log: str, config: str) -> None:
    output = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(output, 1)
    os.dup2(output, 2)
    sys.argv[1:] = ["--config", config]
    threading.Thread(target=store_prompts, daemon=True).start()
    try:
        runpy.run_module(STANDALONE, run_name="__main__")
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(0)


def main() -> None:
    running: dict[str, int] = {}
    print("ready", flush=True)
    for line in sys.stdin:
        match json.loads(line):
            case ["start", name, log, config]:
                running[name] = os.fork()
                if running[name] == 0:
                    run_engine(log, config)
                print(running[name], flush=True)
            case ["end", names, signal_name]:
                for name in names:
                    os.kill(running[name], signal.Signals[signal_name])
                for name in names:
                    os.waitpid(running.pop(name), 0)
                print("ended", flush=True)


main()
