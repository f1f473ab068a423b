"""Child processes, free ports and waiting. Nothing here depends on LMCache."""

from __future__ import annotations

import atexit
import os
import random
import select
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from typing import ClassVar, TypeVar

T = TypeVar("T")

START = 600  # seconds for a program to start that imports LMCache. Most take 10; on a busy machine, it can be minutes


class GaveUp(Exception):
    """A condition did not become true before its deadline."""


class CannotHave(Exception):
    """Something that is needed is not available on this machine."""


def wait_until(what: str, condition: Callable[[], T], seconds: float = 60, process: Process | None = None,
               interval: float = 0.05) -> T:
    """Polls until condition() is true and returns its value. Fails early if process ends, because the condition can
    then never become true.
    """
    deadline = time.monotonic() + seconds
    while True:
        value = condition()
        if value:
            return value
        if process is not None and not process.running():
            raise GaveUp(f"{process.name} ended (exit code {process.popen.returncode}) while waiting for: {what}")
        if time.monotonic() > deadline:
            raise GaveUp(f"not within {seconds} s: {what}")
        time.sleep(interval)


class Ports:
    """Returns ports on which nobody listens, each one only once.

    They are below the kernel's range for outgoing connections. Otherwise, when a port is bound again after a kill, a
    reconnecting socket on the same machine could have been given that port in between.

    Ports come in blocks, and a block belongs to the process that listens on its first port. The Go tests follow the same
    rule (internal/testutil/ports.go), so that test runs on one machine never take each other's ports.
    """

    FIRST, END, BLOCK = 12000, 32000, 250
    _unused: ClassVar[list[int]] = []

    def take(self) -> int:
        while True:
            if not Ports._unused:
                self._take_block()
            port = Ports._unused.pop()
            with socket.socket() as s:
                try:
                    s.bind(("0.0.0.0", port))
                    return port
                except OSError:
                    continue

    def _take_block(self) -> None:
        with open("/proc/sys/net/ipv4/ip_local_port_range") as f:
            low = int(f.read().split()[0])
        blocks = list(range(self.FIRST, self.END, self.BLOCK))
        blocks = [first for first in blocks if first + self.BLOCK <= low] or blocks
        for first in random.sample(blocks, len(blocks)):
            try:
                holder = socket.create_server(("127.0.0.1", first))
            except OSError:
                continue
            atexit.register(holder.close)  # holds the block until this process ends
            Ports._unused.extend(random.sample(range(first + 1, first + self.BLOCK), self.BLOCK - 1))
            return
        raise GaveUp("no free port left")


class Process:
    """A child process in its own process group, with its output in a log file that can be searched. If it is asked for
    answers, its standard output is not in the log.
    """

    started: ClassVar[list[Process]] = []  # every process of this run, so that all of them can be ended at exit

    def __init__(self, name: str, command: list[str], log_path: str, env: dict[str, str] | None, cwd: str,
                 answers: bool = False) -> None:
        self.name, self.log_path = name, log_path
        with open(log_path, "ab") as log:
            self.popen = subprocess.Popen(
                command, stdin=subprocess.PIPE if answers else subprocess.DEVNULL,
                stdout=subprocess.PIPE if answers else log, stderr=log, env=env, cwd=cwd, start_new_session=True)
        Process.started.append(self)

    def running(self) -> bool:
        return self.popen.poll() is None

    def log(self) -> str:
        with open(self.log_path, encoding="utf-8", errors="replace") as f:
            return f.read()

    def tell(self, line: str) -> None:
        assert self.popen.stdin
        self.popen.stdin.write(line.encode() + b"\n")
        self.popen.stdin.flush()

    def answer(self, seconds: float) -> str:
        """Returns the next line of the process, which writes none that is not awaited."""
        assert self.popen.stdout
        if not select.select([self.popen.stdout], [], [], seconds)[0]:
            raise GaveUp(f"{self.name} does not answer within {seconds} s")
        line = self.popen.stdout.readline()
        if not line:
            raise GaveUp(f"{self.name} ended (exit code {self.popen.wait()})")
        return line.decode()

    def kill(self) -> None:
        """Kills the process and its children with kill -9."""
        self._signal(signal.SIGKILL)
        self.popen.wait()

    def terminate(self, seconds: float = 30) -> int:
        """Sends SIGTERM and returns the exit code."""
        self._signal(signal.SIGTERM)
        try:
            return self.popen.wait(seconds)
        except subprocess.TimeoutExpired:
            raise GaveUp(f"{self.name} has not ended within {seconds} s of SIGTERM") from None

    def _signal(self, number: signal.Signals) -> None:
        if self.running():
            os.killpg(self.popen.pid, number)


def end_all(patience: float = 5) -> None:
    """Ends every process of this run with SIGTERM, and kills those that are still running after the timeout."""
    for process in Process.started:
        process._signal(signal.SIGTERM)
    deadline = time.monotonic() + patience
    for process in Process.started:
        try:
            process.popen.wait(max(0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            process.kill()
    Process.started.clear()
