"""Computes the SHA-256 of files. All ranks of a node read the same checkpoint, so one of them hashes it for the others."""

import fcntl
import hashlib
import math
import os
import re
import tempfile
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from . import _weights

MAX_THREADS = 16
BUFFER_BYTES = 16 << 20  # A thread has to wait for the interpreter's lock twice per buffer.
HUB_BLOB = re.compile(r".*/models--[^/]+/blobs/(?P<digest>[0-9a-f]{64})")

_is_exiting = threading.Event()  # Python waits for a pool's threads before it exits, and the last hook to be registered runs first.
threading._register_atexit(_is_exiting.set)  # type: ignore[attr-defined]


@dataclass(frozen=True)
class File:
    """The state of a file, which changes with its contents."""

    path: str
    device: int
    inode: int
    size: int
    modified: int
    changed: int = field(compare=False)  # Kubernetes changes it for a whole volume whenever a pod with fsGroup mounts that.


def examine(paths: Iterable[str]) -> list[File]:
    """Omits the files that do not exist."""
    files = []
    for path in paths:
        try:
            status = os.stat(path)
        except OSError:
            continue
        files.append(File(path, status.st_dev, status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))
    return files


def are_unchanged(files: list[File]) -> bool:
    return examine(file.path for file in files) == files


def of_files(files: list[File], core_share: float = 1) -> str:
    """Returns a digest of the files' contents. It raises OSError if they have changed since they were examined."""
    if _is_exiting.is_set():  # The pool would raise another error.
        raise OSError("the process is exiting")
    with ThreadPoolExecutor(min(MAX_THREADS, math.ceil(core_share * len(os.sched_getaffinity(0)))), "kvctrl-digest") as pool:
        digests = list(pool.map(lambda file: _name_in_hub(file) or _sha256(file), files))
    if not are_unchanged(files):
        raise OSError("the files have changed")
    return _weights.digest(digests)


def once_per_node(files: list[File], core_share: float = 1) -> str:
    """Is like of_files, but uses the result of another process that has the same files, and is still running.

    That process holds a lock on a small file: an exclusive one while it hashes, and a shared one once it has written the result there.
    The result of a process that has exited is not trusted, because some file systems give other contents the same inode and times.
    """
    name = f"kvctrl-lmcache-{os.getuid()}-{_weights.digest([repr(files)])}"
    try:
        record = os.open(os.path.join(tempfile.gettempdir(), name), os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError:
        return of_files(files, core_share)
    try:
        return _share(record, files, core_share) or of_files(files, core_share)  # The record stays open until the process exits.
    except OSError:
        os.close(record)
        return of_files(files, core_share)


def _share(record: int, files: list[File], core_share: float) -> str:
    """Returns an empty string if the process that was hashing has failed."""
    if os.fstat(record).st_uid != os.getuid():
        raise PermissionError("the record belongs to another user")
    try:
        fcntl.flock(record, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        pass
    else:
        os.ftruncate(record, 0)
        os.write(record, of_files(files, core_share).encode())
    fcntl.flock(record, fcntl.LOCK_SH)
    return os.pread(record, 64, 0).decode()


def _name_in_hub(file: File) -> str | None:
    """In the Hub's cache, a large file is a link to a blob that is named by its SHA-256, unless someone has since written through the link."""
    if not os.path.islink(file.path) or os.lstat(file.path).st_mtime_ns < file.modified:
        return None
    directory, name = os.path.split(os.path.join(os.path.dirname(file.path), os.readlink(file.path)))
    blob = HUB_BLOB.fullmatch(os.path.join(os.path.realpath(directory), name))
    return blob["digest"] if blob else None


def _sha256(file: File) -> str:
    digest, buffer = hashlib.sha256(), memoryview(bytearray(min(BUFFER_BYTES, file.size + 1)))
    with open(file.path, "rb", buffering=0) as stream:
        while size := stream.readinto(buffer):
            if _is_exiting.is_set():
                raise OSError("the process is exiting")
            digest.update(buffer[:size])
    return digest.hexdigest()
