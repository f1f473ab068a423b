"""MP servers and what plays their engines, all from one import of LMCache: a server that is started again is there within seconds.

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


def nurse(orders: IO[str]) -> None:
    """Starts and ends servers. Only this process does, because one with threads must not fork."""
    running: dict[str, int] = {}
    for line in orders:
        order, name, *more = json.loads(line)
        if order == "end":
            os.kill(running[name], signal.Signals[more[0]])
            os.waitpid(running[name], 0)
        else:
            running[name] = os.fork()
            if running[name] == 0:
                serve(*more)
        orders.write(f"{running[name]}\n")
        orders.flush()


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


ours, theirs = socket.socketpair()
if os.fork() == 0:
    ours.close()
    nurse(theirs.makefile("rw"))
    os._exit(0)
theirs.close()
nursery = ours.makefile("rw")
engines: dict[str, Engine] = {}


def answer(command: str, name: str, *more: Any) -> Any:
    if command in ("start", "end"):
        nursery.write(json.dumps([command, name, *more]) + "\n")
        nursery.flush()
        return int(nursery.readline())
    if command == "engine":
        engines[name] = Engine(*more)
        return engines[name].attach()
    return getattr(engines[name], command)(*more)


print("ready", flush=True)
for line in sys.stdin:
    try:
        said = answer(*json.loads(line))
    except TimeoutError as why:
        said = f"no answer in time {why}"
    print(json.dumps(said), flush=True)
