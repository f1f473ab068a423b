"""Runs a test program in a private network namespace whose only interface is loopback."""

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys

from processes import CannotHave

# From Linux's sockios.h and if.h.
SIOCGIFFLAGS = 0x8913
SIOCSIFFLAGS = 0x8914
IFF_UP = 1
IFREQ = struct.Struct("16sh")  # an interface's name and flags


def command() -> list[str]:
    """Returns the beginning of a command that runs a program in a new network namespace."""
    unshare = shutil.which("unshare")
    if not unshare:
        raise CannotHave("unshare (util-linux) is not installed")
    prefix = [unshare, "--net"]
    if os.getuid() != 0:
        prefix.append("--map-root-user")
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
    with socket.socket() as sock:
        response = fcntl.ioctl(sock, SIOCGIFFLAGS, IFREQ.pack(b"lo", 0))
        name, flags = IFREQ.unpack(response)
        fcntl.ioctl(sock, SIOCSIFFLAGS, IFREQ.pack(name, flags | IFF_UP))
