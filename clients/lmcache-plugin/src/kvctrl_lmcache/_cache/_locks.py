"""Tells whether the rank that owns a directory has exited.

A rank locks a file there while it runs. A free lock is proof only within the lock's reach: FUSE mounts, NFS with nolock and Lustre with
localflock keep their locks on one machine. The file therefore names that reach. For the ranks outside it, it is a lease, which its
owner renews by touching it, and ends if it exits in order.
"""

import fcntl
import os
from pathlib import Path

NAME = "lock"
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


def end(lock: int) -> None:
    os.pwrite(lock, ENDED.encode(), 0)
    os.fsync(lock)


def has_exited(directory: str, now: float) -> bool:
    try:
        with open(os.path.join(directory, NAME), errors="replace") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            reach = lock.read(256)
            if reach.startswith(ENDED) or (reach or LOCAL) == _reach(lock.fileno()):  # An empty file, as 0.16 wrote it, is no lease.
                return True
            return bool(reach) and now - os.fstat(lock.fileno()).st_mtime > LEASE_SECONDS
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
