"""Stores that several MP servers can share as their L2, and ways to list their contents. bucket.py has an S3 store."""

from __future__ import annotations

import contextlib
import os
import subprocess
from typing import Any, NamedTuple, Protocol

from processes import START, Ports, Process, wait_until


class Key(NamedTuple):
    """What LMCache writes into the name of a stored chunk."""
    model: str
    rank: int
    group: int
    chunk: str
    salt: str


def key_of(name: str) -> Key:
    model, rank, group, chunk, *salt = name.removesuffix(".data").split("@")
    return Key(model, int(rank, 16), int(group, 16), chunk, "".join(salt))


def file_sizes(home: str) -> dict[str, int]:
    """Returns the size of each file in a directory, by name."""
    sizes = {}
    for entry in os.scandir(home):
        with contextlib.suppress(FileNotFoundError):  # deleted meanwhile
            if entry.is_file():
                sizes[entry.name] = entry.stat().st_size
    return sizes


def files(home: str) -> dict[Key, int]:
    """Returns the bytes of each chunk in a directory.

    LMCache writes a chunk to a .tmp file and then renames it. A server that is killed in between leaves that file behind, and
    never reports or reads it.
    """
    return {key_of(name): size for name, size in file_sizes(home).items() if not name.endswith(".tmp")}


class Pool(Protocol):
    type: str  # of LMCache's adapter

    def start(self) -> None: ...

    def adapter(self) -> dict[str, Any]:
        """Returns how an MP server mounts it."""

    def stored(self) -> dict[Key, int]:
        """Returns the bytes of each chunk in it."""


class Directory:
    """A directory, as on a network file system."""

    type = "fs_native"

    def __init__(self, home: str) -> None:
        self._home = home

    def start(self) -> None:
        os.mkdir(self._home)

    def adapter(self) -> dict[str, Any]:
        return {"type": self.type, "shared": True, "base_path": self._home, "num_read_workers": 4}

    def stored(self) -> dict[Key, int]:
        return files(self._home)


class Valkey:
    """A Valkey server that keeps everything in memory."""

    type = "valkey"
    # A Lua script that returns a line "SIZE NAME" for each key.
    _LIST = ("local all = {} "
             "for _, key in ipairs(redis.call('keys', '*')) do "
             "all[#all + 1] = redis.call('strlen', key) .. ' ' .. key "
             "end return all")

    def __init__(self, server: str, ports: Ports, run_dir: str, settings: tuple[str, ...] = ()) -> None:
        self._server = server
        self._run_dir = run_dir
        self._port = str(ports.take())
        self._settings = settings

    def start(self) -> None:
        command = [self._server, "--bind", "127.0.0.1", "--port", self._port, "--save", "", "--dir", self._run_dir, *self._settings]
        process = Process("valkey", command, os.path.join(self._run_dir, "valkey.log"), None, self._run_dir)
        wait_until("valkey answers", lambda: self.ask("ping") == "PONG\n", process=process)

    def adapter(self) -> dict[str, Any]:
        return {"type": self.type, "shared": True, "startup_nodes": f"127.0.0.1:{self._port}", "num_workers": 2,
                "connection_timeout": START, "request_timeout": 30}

    def stored(self) -> dict[Key, int]:
        lines = (line.split(" ", 1) for line in self.ask("eval", self._LIST, "0").splitlines() if line)
        return {key_of(name): int(size) for size, name in lines}

    def info(self) -> dict[str, str]:
        return dict(line.split(":", 1) for line in self.ask("info").splitlines() if ":" in line)

    def ask(self, *command: str) -> str:
        client = os.path.join(os.path.dirname(self._server), "valkey-cli")
        return subprocess.run([client, "-p", self._port, "--raw", *command], capture_output=True, text=True, timeout=30).stdout
