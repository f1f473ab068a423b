"""Runs MP servers and their scripted engines from one import of LMCache, so that a server restarts within seconds.

Runs inside the virtual environment. Prints "ready" after its imports, and then answers each line of its input, a JSON list, with one line
of JSON:

    ["start", NAME, LOG, [ARGUMENT, ...]]     the id of a new process, which runs `lmcache server ARGUMENT...`
    ["start", NAME, LOG, [ARGUMENT, ...], DIR]  the same, in the working directory DIR
    ["end", NAME, SIGNAL]                     the same id, once that process has ended
    ["engine", NAME, ADDRESS, KIB]            the chunk size that a new engine of this server gets
    ["engine", NAME, ADDRESS, KIB, MODEL]     the same, for an engine with another model
    [COMMAND, NAME, ARGUMENT, ...]            what mp_engine.py answers, for that engine
"""

import argparse
import json
import os
import signal
import socket
import sys
from typing import IO, Any

import mp_held  # noqa: F401
from lmcache.cli.main import main
from lmcache.v1.distributed.config import add_storage_manager_args
from mp_engine import Engine

add_storage_manager_args(argparse.ArgumentParser())  # imports all adapters


def supervise(requests: IO[str]) -> None:
    """Starts and ends servers, and answers each request with the server's process ID.

    It runs in a process of its own, because the engines give the main process threads, which makes forking unsafe.
    """
    running: dict[str, int] = {}
    for line in requests:
        command, name, *arguments = json.loads(line)
        if command == "end":
            signal_name = arguments[0]
            os.kill(running[name], signal.Signals[signal_name])
            os.waitpid(running[name], 0)
        else:
            running[name] = os.fork()
            if running[name] == 0:
                serve(*arguments)
        requests.write(f"{running[name]}\n")
        requests.flush()


def serve(log: str, arguments: list[str], directory: str = ".") -> None:
    output = os.open(log, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(output, 1)
    os.dup2(output, 2)
    try:
        os.chdir(directory)
        main(["server", *arguments])
    finally:
        os._exit(1)


main_end, supervisor_end = socket.socketpair()
if os.fork() == 0:
    main_end.close()
    supervise(supervisor_end.makefile("rw"))
    os._exit(0)
supervisor_end.close()
supervisor = main_end.makefile("rw")
engines: dict[str, Engine] = {}


def answer(command: str, name: str, *arguments: Any) -> Any:
    if command in ("start", "end"):
        supervisor.write(json.dumps([command, name, *arguments]) + "\n")
        supervisor.flush()
        return int(supervisor.readline())
    if command == "engine":
        engines[name] = Engine(*arguments)
        return engines[name].attach()
    return getattr(engines[name], command)(*arguments)


print("ready", flush=True)
for line in sys.stdin:
    try:
        result = answer(*json.loads(line))
    except TimeoutError as why:
        result = f"no answer in time {why}"
    print(json.dumps(result), flush=True)
