"""Keeps pinned chunks out of a cache's eviction order.

For each chunk that it stores, LMCache scans that order for the first one that it can evict. Pinned chunks would collect at its
beginning, and every store would pass all of them. Here, a policy never sees them, and gets them back as new chunks.
"""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, Protocol

from .._lmcache import Key
from ._eviction_holds import Hold


class Observer(Protocol):
    """It is called under the cache's lock."""

    def added(self, key: Key, copy: object) -> None: ...

    def used(self, key: Key, copy: object) -> None:
        """The chunk has moved to the end of the order."""

    def removed(self, key: Key) -> None: ...


class Chunks(dict[Key, Any]):
    """The pages or files of a cache, which LMCache only assigns and pops. The cache's lock guards them."""

    def __init__(self, policy: Any) -> None:
        super().__init__()
        self.unpinned: OrderedDict[Key, Any] = OrderedDict()  # in the policy's order, if it has one
        self.observer: Observer | None = None
        self._policy = policy
        self._pins: dict[Key, int] = {}

    def __setitem__(self, key: Key, copy: object) -> None:
        self.pop(key, None)
        super().__setitem__(key, copy)
        self._enter_order(key)
        if self.observer:
            self.observer.added(key, copy)

    def __delitem__(self, key: Key) -> None:
        self.pop(key)

    def pop(self, key: Key, *default: Any) -> Any:
        if key in self:
            if not self._pins.pop(key, 0):
                self._leave_order(key)
            if self.observer:
                self.observer.removed(key)
        return super().pop(key, *default)

    def demote(self, key: Key) -> None:
        """Moves a chunk to the beginning of the order, as if it were the oldest."""
        if key in self.unpinned:
            self.unpinned.move_to_end(key, last=False)

    def note_use(self, key: Key) -> None:
        """Some policies leave the order as it is."""
        if self.observer and self.unpinned[next(reversed(self.unpinned))] is (copy := self[key]):
            self.observer.used(key, copy)

    def pin(self, key: Key, copy: object) -> None:
        if self.get(key) is copy:
            if key not in self._pins:
                self._leave_order(key)
            self._pins[key] = self._pins.get(key, 0) + 1

    def unpin(self, key: Key, copy: object) -> None:
        if self.get(key) is copy and key in self._pins:
            self._pins[key] -= 1
            if not self._pins[key]:
                del self._pins[key]
                self._enter_order(key)
                self.note_use(key)

    def _enter_order(self, key: Key) -> None:
        self.unpinned[key] = self[key]
        self._policy.update_on_put(key)

    def _leave_order(self, key: Key) -> None:
        del self.unpinned[key]
        self._policy.update_on_force_evict(key)


class Policy:
    """Shows one of LMCache's policies only the chunks that are not pinned."""

    def __init__(self, policy: Any) -> None:
        self._policy = policy

    def init_mutable_mapping(self) -> Chunks:
        return Chunks(self._policy)

    def get_evict_candidates(self, chunks: Chunks, num_candidates: int = 1) -> list[Key]:
        candidates: list[Key] = self._policy.get_evict_candidates(chunks.unpinned, num_candidates)
        return candidates

    def update_on_hit(self, key: Key, chunks: Chunks) -> None:
        """It skips a chunk that was removed after its lookup, for which every later lookup would otherwise fail."""
        if key in chunks.unpinned:
            self._policy.update_on_hit(key, chunks.unpinned)
            chunks.note_use(key)

    def update_on_put(self, key: Key) -> None:
        """Chunks reports it, once the chunk has arrived."""

    def update_on_force_evict(self, key: Key) -> None:
        """Chunks reports it."""


def create_policy(original: Callable[..., Any], *args: object) -> Policy:
    return Policy(original(*args))


def set_aside(chunks: Chunks, lock: AbstractContextManager[object], hold: Hold | None) -> Hold | None:
    """Returns a hold that also keeps its chunk out of the order."""
    if hold is None:
        return None

    def release() -> None:
        with lock:
            chunks.unpin(hold.key, hold.copy)
        hold.release()

    with lock:
        chunks.pin(hold.key, hold.copy)
    return replace(hold, release=release)
