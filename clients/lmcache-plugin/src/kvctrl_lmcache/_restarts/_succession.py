"""Decides which exited engine a new one takes over from. A wrong choice costs hits, but never gives a wrong answer."""

import contextlib
import fcntl
import os
import time
from collections.abc import Container, Iterator

from ._owners import UNIDENTIFIED, Neighbor, Owner, survey, taken

TURN_SECONDS = 1.0


def choose(own: Owner, neighbors: list[Neighbor], earlier: Container[str]) -> list[str] | None:
    """Returns the names of the directories for all ranks of this engine, or None if it is too early to tell.

    The neighbors are ordered by their last sign of life, the latest first. earlier names those that had chunks when this rank started.
    """
    for sibling in neighbors:  # Ranks with different predecessors would have no prompt in common.
        if sibling.owner.run == own.run and sibling.owner.predecessors:
            return sibling.owner.predecessors
    unavailable = taken(neighbors)
    free = [each for each in neighbors if each.owner.run != own.run and each.name not in unavailable]
    equal = [each for each in free if each.owner.identity == own.identity]
    namesakes = [each for each in equal if each.owner.instance == own.instance]
    running = {each.owner.instance for each in neighbors if not each.has_exited}
    for candidates in ([each for each in namesakes if each.has_exited],
                       [each for each in namesakes if each.name in earlier],
                       [each for each in equal if each.has_exited and each.name in earlier and each.owner.instance not in running]):
        absorbed = {name for each in candidates for name in each.owner.predecessors}
        if latest := next((each for each in candidates if each.name not in absorbed), None):
            return _lineage(latest, free)
    if any(each.has_exited and each.owner.instance == own.instance for each in free):
        return []  # The engine has restarted with other weights or settings, so it replaces none of those that are running.
    may_exit = any(not each.has_exited and each.name in earlier and each.owner.run and each.owner.identity in ("", own.identity) for each in free)
    return None if may_exit else []


def _lineage(latest: Neighbor, neighbors: list[Neighbor]) -> list[str]:
    """Returns the directories of an engine's ranks, followed by those that they had not finished adopting."""
    ranks = [each for each in neighbors if each.owner.run == latest.owner.run]
    existing = {each.name for each in neighbors}
    inherited = (name for each in ranks for name in each.owner.predecessors if name in existing)
    return list(dict.fromkeys([*(each.name for each in ranks), *inherited]))


def explain(own: Owner, other: Owner) -> str:
    """Says why a rank does not adopt an exited rank's directory."""
    if not other.identity:
        return UNIDENTIFIED
    if other.identity == own.identity:
        return f"it belongs to the engine {other.instance}, which this one does not replace, or to another user"
    differences = [name for name, value in own.traits.items() if other.traits.get(name) != value]
    return f"the engine {other.instance} differed from this one in its {differences[0] if differences else 'hash seed or algorithm'}"


def with_chunks(own: str) -> set[str]:
    """Returns the names of the other directories that have chunks."""
    return {each.name for each in survey(own) if _has_chunks(each.path)}


def trusted(own: str) -> list[Neighbor]:
    """Another user who can write to local_disk must not be able to plant chunks."""
    return [each for each in survey(own) if _has_same_user(each.path, own)]


def _has_chunks(directory: str) -> bool:
    with contextlib.suppress(OSError), os.scandir(directory) as files:
        return any(file.name.endswith(".pt") for file in files)
    return False


def _has_same_user(directory: str, own: str) -> bool:
    with contextlib.suppress(OSError):
        return os.lstat(directory).st_uid == os.lstat(own).st_uid
    return False


@contextlib.contextmanager
def taking_turns(root: str) -> Iterator[bool]:
    """Lets the ranks on a volume choose one at a time, as far as its locks reach. It yields False if another takes too long."""
    lock, deadline = os.open(root, os.O_RDONLY), time.monotonic() + TURN_SECONDS
    try:
        while not (has_turn := _try_lock(lock)) and time.monotonic() < deadline:
            time.sleep(TURN_SECONDS / 100)
        yield has_turn
    finally:
        os.close(lock)


def _try_lock(lock: int) -> bool:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True
