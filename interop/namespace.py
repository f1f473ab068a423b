"""Runs a test program in a private network namespace whose only interface is loopback."""

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys

from processes import CannotHave


def command() -> list[str]:
    """Returns the beginning of a command that runs a program in a new network namespace."""
    unshare = shutil.which("unshare")
    if not unshare:
        raise CannotHave("unshare (util-linux) is not installed")
    prefix = [unshare, "--net", *([] if os.getuid() == 0 else ["--map-root-user"])]
    trial = subprocess.run([*prefix, "true"], capture_output=True, text=True)
    if trial.returncode:
        raise CannotHave(f"cannot create a network namespace: {trial.stderr.strip()}")
    return prefix


def enter(variables: dict[str, str]) -> None:
    """Restarts the running script in a new network namespace, with additional environment variables."""
    prefix = command()
    sys.stdout.flush()
    os.execve(prefix[0], [*prefix, sys.executable, *sys.argv], {**os.environ, **variables})


def loopback_up() -> None:
    """Enables the loopback interface, which is down in a new network namespace."""
    get, put, up = 0x8913, 0x8914, 1  # SIOCGIFFLAGS, SIOCSIFFLAGS, IFF_UP
    with socket.socket() as s:
        name, flags = struct.unpack("16sh", fcntl.ioctl(s, get, struct.pack("16sh", b"lo", 0)))
        fcntl.ioctl(s, put, struct.pack("16sh", name, flags | up))
