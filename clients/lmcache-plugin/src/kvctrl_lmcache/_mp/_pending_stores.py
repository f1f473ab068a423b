"""Keeps a step from overwriting the blocks that the MP server is still storing.

The server copies in the background, and LMCache's connector protects the blocks only from a preemption and from the end of
their request. But vLLM also frees blocks while a request runs: those behind a sliding window, and Mamba's earlier states.

The scheduler therefore tells the ranks which blocks it has allocated for a step, and a rank first waits for the stores that
read any of them. All other steps overlap with the stores, so a model that frees nothing early does not wait.
"""

import logging
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain

from .._lmcache import Block, BlockPool, MPConnector, MPFuture, MPOperation, MPStepMetadata, MPWorkerAdapter, SchedulerOutput
from . import _recovery

# A store normally takes less than a second. One that is this old was lost, although the server answers its heartbeats.
STORE_TIMEOUT_SECONDS = 60
_POLL_SECONDS = 0.001  # A future's own wait cannot be interrupted once the copy has begun.

_logger = logging.getLogger(__package__)


@dataclass
class _Store:
    adapter: MPWorkerAdapter
    future: MPFuture
    blocks: frozenset[int]
    deadline: float

    def is_running(self) -> bool:
        return (self.adapter.is_healthy or _recovery.has_just_broken(self.adapter)) and _recovery.is_pending(self.future)


_stores: list[_Store] = []  # in a rank, on the thread that runs the model


def get_new_blocks(original: Callable[..., list[Block]], pool: BlockPool, *args: object, **kwargs: object) -> list[Block]:
    blocks = original(pool, *args, **kwargs)
    vars(pool).setdefault("kvctrl_new_blocks", set()).update(block.block_id for block in blocks)
    return blocks


def build_connector_meta(original: Callable[..., MPStepMetadata], connector: MPConnector, output: SchedulerOutput) -> MPStepMetadata:
    metadata = original(connector, output)
    metadata.kvctrl_new_blocks = list(vars(connector._gpu_block_pool).pop("kvctrl_new_blocks", ())) if connector._gpu_block_pool else []
    return metadata


def submit_store_request(original: Callable[..., None], adapter: MPWorkerAdapter, request_id: str, op: MPOperation, *args: object,
                         **kwargs: object) -> None:
    """Records each store. The adapter itself remembers only a request's last one."""
    previous = adapter.store_futures.get(request_id)
    original(adapter, request_id, op, *args, **kwargs)
    if (future := adapter.store_futures.get(request_id)) is not None and future is not previous:
        _stores.append(_Store(adapter, future, frozenset(chain.from_iterable(op.block_ids)), time.monotonic() + STORE_TIMEOUT_SECONDS))


def handle_preemptions(original: Callable[..., None], connector: MPConnector, metadata: MPStepMetadata) -> None:
    wait_for_stores(getattr(metadata, "kvctrl_new_blocks", ()))
    original(connector, metadata)


def update_requests(original: Callable[..., None], runner: object, output: SchedulerOutput) -> None:
    """The V2 model runner zeroes and copies blocks here, before it calls handle_preemptions."""
    metadata = output.kv_connector_metadata
    for part in getattr(metadata, "metadata", [metadata]):  # MultiConnector has a part for each of its connectors.
        wait_for_stores(getattr(part, "kvctrl_new_blocks", ()))
    original(runner, output)


def wait_for_stores(blocks: Sequence[int]) -> None:
    """Returns when no store reads these blocks. Like the connector, it gives up on a server whose heartbeat has failed."""
    _stores[:] = [store for store in _stores if store.is_running() and time.monotonic() < store.deadline]
    for store in _stores:
        if store.blocks.isdisjoint(blocks):
            continue
        while store.is_running():
            if time.monotonic() >= store.deadline:
                _logger.warning("kvctrl-lmcache: the MP server has not finished a store in %d s, so its blocks are being reused. "
                                "If the server still completes it, its chunks are wrong", STORE_TIMEOUT_SECONDS)
                break
            time.sleep(_POLL_SECONDS)
