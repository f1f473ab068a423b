"""A shell that keeps its variables and functions from one command to the next, like a reader's terminal."""

from __future__ import annotations

import contextlib
import os
import select
import shlex
import signal
import subprocess
import time
import uuid

from processes import GaveUp


class CommandFailed(Exception):
    """A command ended with a non-zero exit code."""


class Shell:
    def __init__(self, bash: list[str]) -> None:
        """bash is a command that starts bash."""
        self._process = subprocess.Popen(
            bash, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True)
        self._is_busy = False

    def run(self, commands: str, seconds: float = 300) -> str:
        """Runs commands up to the first one that fails, as `set -e` does, and returns their output."""
        assert self._process.stdin
        # After the commands, the shell prints a unique marker and their exit code.
        marker = f"\n{uuid.uuid4().hex} "
        # The commands are sourced, so that the ERR trap can return from them. set -e would end the whole shell.
        script = (
            "failed=0; set -E; trap 'failed=$?; return $failed 2>/dev/null' ERR\n"
            f". <(printf '%s\\n' {shlex.quote(commands)}) </dev/null\n"
            f"trap - ERR; echo {shlex.quote(marker)}$failed\n")
        self._process.stdin.write(script.encode())
        self._process.stdin.flush()
        self._is_busy = True
        received = self._read_through(marker, commands, seconds)
        self._is_busy = False
        output, _, after_marker = received.partition(marker)
        code = after_marker.split()[0]
        if code != "0":
            raise CommandFailed(f"exit code {code}:\n{commands}\n{output}")
        return output

    def _read_through(self, marker: str, commands: str, seconds: float) -> str:
        """Reads the output of the commands, up to the end of the marker's line."""
        stdout = self._process.stdout
        assert stdout
        deadline = time.monotonic() + seconds
        received = b""
        while marker.encode() not in received or not received.endswith(b"\n"):
            timeout = max(0, deadline - time.monotonic())
            readable, _, _ = select.select([stdout], [], [], timeout)
            more = os.read(stdout.fileno(), 65536) if readable else b""
            if not more:
                why = "ended the shell" if readable else f"did not end within {seconds} s"
                raise GaveUp(f"these commands {why}:\n{commands}\n{received.decode(errors='replace')}")
            received += more
        return received.decode(errors="replace")

    def close(self) -> None:
        """Ends the shell, and waits for its exit trap."""
        assert self._process.stdin and self._process.stdout
        if self._is_busy and self._process.poll() is None:  # An idle shell gets no signal, which could interrupt the trap.
            os.killpg(self._process.pid, signal.SIGTERM)
        with contextlib.suppress(BrokenPipeError):
            self._process.stdin.close()
        self._process.wait()
        self._process.stdout.close()
