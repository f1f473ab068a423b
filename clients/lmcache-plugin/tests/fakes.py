"""Stand-ins for the parts of LMCache that the plugin's bookkeeping touches."""

import threading
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any, cast
from unittest import mock

from kvctrl_lmcache._cache._eviction_order import Chunks
from kvctrl_lmcache._lmcache import CPUBackend, Key

PAGE_BYTES = 100


def key(name: str) -> Key:
    return cast(Key, name)


def no_chunks() -> Any:
    """Returns the mapping of an empty cache, as the plugin creates it."""
    return Chunks(mock.Mock())


@dataclass(eq=False)
class Page:
    references: int = 1  # the cache's
    is_pinned: bool = False

    def ref_count_up(self) -> None:
        self.references += 1

    def ref_count_down(self) -> None:
        self.references -= 1
        assert self.references >= 0, "double free"

    def get_dtype(self) -> str:
        return "float16"

    def get_physical_size(self) -> int:
        return PAGE_BYTES


class Memory:
    """A full CPU cache with a chunk for each character."""

    def __init__(self, chunks: str) -> None:
        self.cpu_lock = threading.Lock()
        self.hot_cache: dict[str, Page] = no_chunks()
        for chunk in chunks:
            self.hot_cache[chunk] = Page()
        self.memory_allocator = SimpleNamespace(size=len(chunks) * PAGE_BYTES)
        self.backend = cast(CPUBackend, self)

    def remove(self, chunk: str, force: bool) -> None:
        self.hot_cache.pop(chunk).ref_count_down()

    def held(self) -> str:
        """Returns the chunks that cannot be evicted."""
        return "".join(chunk for chunk, page in self.hot_cache.items() if page.references > 1)
