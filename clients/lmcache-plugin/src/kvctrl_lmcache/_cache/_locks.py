"""Tells whether the rank that owns a directory has exited.

A rank locks a file there while it runs. A free lock is proof only within the lock's reach: FUSE mounts, NFS with nolock and Lustre with
localflock keep their locks on one machine. The file therefore names that reach. For the ranks outside it, it is a lease, which its
owner renews by touching it, and ends if it exits in order.
"""

import contextlib
import fcntl
import os
import re
import time
from pathlib import Path

NAME = "lock"
DIRECTORY = re.compile(r"kvctrl-[0-9a-f]{32}(?P<draft>\.new)?")
LEASE_SECONDS = 900.0
LOCAL = "local"  # the reach on a file system that only one machine can mount. It survives a reboot.
ENDED = "ended"  # It overwrites the beginning of the reach, so it needs no room on the disk.
LOCAL_FILE_SYSTEMS = {"bcachefs", "btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "ramfs", "tmpfs", "xfs", "zfs"}


def acquire(directory: str) -> int:
    """Returns the descriptor of a new lock. After an error, the directory has none, and is never deleted."""
    path = os.path.join(directory, NAME)
    lock = os.open(path, os.O_RDWR | os.O_CREAT, 0o644)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        os.write(lock, _reach(lock).encode())
        os.fsync(lock)
        renew(directory)  # A lease that cannot be renewed would expire while its rank runs.
    except OSError:
        os.close(lock)
        os.remove(path)
        raise
    return lock


def renew(directory: str) -> float:
    """Returns the time of the file system, whose clock may differ from this machine's."""
    os.utime(path := os.path.join(directory, NAME))
    return os.stat(path).st_mtime


def renew_or_guess(directory: str) -> float:
    try:
        return renew(directory)
    except OSError:
        return time.time()


def neighbors(own: str) -> list[tuple[str, bool]]:
    """Returns the directories beside a rank's own, the last to be renewed first, and whether their ranks have exited."""
    root, now, found = os.path.dirname(own), renew_or_guess(own), []
    try:
        names = os.listdir(root)
    except OSError:
        return []
    for match in filter(None, map(DIRECTORY.fullmatch, names)):
        with contextlib.suppress(OSError):
            renewed = os.stat(os.path.join(directory := os.path.join(root, match[0]), NAME)).st_mtime
            if directory != own and (not match["draft"] or now - renewed > LEASE_SECONDS):  # A new draft may be about to be locked.
                found.append((renewed, directory))
    return [(directory, has_exited(directory, now)) for _, directory in sorted(found, reverse=True)]


def end(lock: int) -> None:
    os.pwrite(lock, ENDED.encode(), 0)
    os.fsync(lock)


def has_exited(directory: str, now: float) -> bool:
    try:
        with open(os.path.join(directory, NAME), errors="replace") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            reach = lock.read(256)
            return reach.startswith(ENDED) or reach == _reach(lock.fileno()) or now - os.fstat(lock.fileno()).st_mtime > LEASE_SECONDS
    except OSError:
        return False


def _reach(file: int) -> str:
    if _file_system(file) in LOCAL_FILE_SYSTEMS:
        return LOCAL
    return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {os.fstat(file).st_dev}"


def _file_system(file: int) -> str:
    """Returns an empty name in a sandbox that hides the mounts."""
    try:
        fields = Path(f"/proc/self/fdinfo/{file}").read_text().split()
        mount = fields[fields.index("mnt_id:") + 1]
        mounts = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
        return next(line for line in mounts if line.startswith(f"{mount} ")).partition(" - ")[2].split()[0]
    except (OSError, ValueError, StopIteration):
        return ""
