"""Finds the prefixes that many conversations share, such as system prompts."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

# A prefix is shared once this many prompts have branched off at its last block. A single conversation reuses its prefixes
# too, but each of its turns branches off at another block.
MIN_BRANCHES = 8
MAX_FORKS = 4096
RECENT_REQUESTS = 64  # per engine


class Shared(NamedTuple):
    """A prefix, and the number of requests that would soon benefit if an engine computed it."""

    blocks: int = 0
    uses: float = 1.0

    @property
    def saving(self) -> float:
        """Returns the part of the prefix's cost that falls to later requests."""
        return 1 - 1 / self.uses


@dataclass
class Fork:
    """A block after which prompts have differed from all that history knew."""

    blocks: int  # the length of the prefix, including this block
    branches: int = 0  # the prompts that have branched off here
    uses: float = 0.0  # a decaying count of the requests with this prefix
    last_request: int = 0


class SharedPrefixes:
    """The forks in one model's recent prompts. Time is counted in requests, so a prefix is judged by its share of the traffic."""

    def __init__(self) -> None:
        self._requests = 0
        self._forks: OrderedDict[int, Fork] = OrderedDict()
        self._shared: set[int] = set()  # the forks with MIN_BRANCHES

    def note(self, blocks: list[int], known: int, engines: int) -> Shared:
        """Records a prompt whose first known blocks have been seen before, and returns its prefix that is most worth sharing."""
        self._requests += 1
        if known:
            self._branch(blocks[known - 1], known)
        prefixes = [Shared()]
        shared_blocks = self._shared.intersection(blocks) if self._shared else ()
        for block in shared_blocks:
            self._forks.move_to_end(block)
            fork = self._forks[block]
            # The count decays with every request, so it covers about the last RECENT_REQUESTS requests of each engine.
            decay = 1 - 1 / (RECENT_REQUESTS * engines)
            requests_since_use = self._requests - fork.last_request
            fork.uses = 1 + fork.uses * decay**requests_since_use
            fork.last_request = self._requests
            prefixes.append(Shared(fork.blocks, max(fork.uses / engines, 1)))
        return max(prefixes, key=lambda prefix: prefix.blocks * prefix.saving)

    def _branch(self, block: int, blocks: int) -> None:
        fork = self._forks.setdefault(block, Fork(blocks))
        self._forks.move_to_end(block)
        fork.branches += 1
        if fork.branches >= MIN_BRANCHES:
            self._shared.add(block)
        if len(self._forks) > MAX_FORKS:
            oldest_block, _ = self._forks.popitem(last=False)
            self._shared.discard(oldest_block)
