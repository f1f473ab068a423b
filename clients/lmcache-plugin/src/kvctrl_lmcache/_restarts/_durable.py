"""File operations whose effect survives a power cut."""

import contextlib
import errno
import os
import zlib
from collections.abc import Iterable

SAMPLE_BYTES = 4096


def replace(path: str, parts: Iterable[str]) -> None:
    """Leaves the old contents or the new ones. Only one thread may write a path."""
    draft = f"{path}.new"
    try:
        with open(draft, "w", encoding="ascii") as file:
            file.writelines(parts)
            file.flush()
            os.fsync(file.fileno())
        os.replace(draft, path)
    except OSError:
        with contextlib.suppress(OSError):
            os.remove(draft)
        raise


def remove(path: str) -> bool:
    """Reports whether the file existed. The removal is durable once its directory has been synced."""
    try:
        os.remove(path)
    except FileNotFoundError:
        return False
    except OSError as error:
        if error.errno == errno.EROFS and not os.path.lexists(path):  # A read-only volume does not look for the file.
            return False
        raise
    return True


def sync(path: str) -> None:
    """Syncs a file or a directory, unless it is gone."""
    with contextlib.suppress(FileNotFoundError):
        file = os.open(path, os.O_RDONLY)
        try:
            os.fsync(file)
        finally:
            os.close(file)


def fingerprint(path: str, must_sync: bool = False) -> list[int]:
    """Returns a file's size, its time of modification, and a checksum of its first, middle and last bytes."""
    file = os.open(path, os.O_RDONLY)
    try:
        if must_sync:
            os.fsync(file)
        status, checksum = os.fstat(file), 0
        last = max(status.st_size - SAMPLE_BYTES, 0)
        for offset in last, last // 2, 0:  # Beginning at 0 would make the kernel read ahead.
            checksum = zlib.crc32(os.pread(file, SAMPLE_BYTES, offset), checksum)
        return [status.st_size, status.st_mtime_ns, checksum]
    finally:
        os.close(file)
