"""Keeps a step from reusing the blocks that the MP server may still read or write.

The server copies in the background, and nothing can cancel a copy. LMCache's connector protects the blocks only until their request
ends or is preempted, and only while the server answers its heartbeats. But vLLM also frees blocks while a request runs: those behind a
sliding window, and Mamba's earlier states. And a server that has stalled resumes its work, so it would store one tenant's KV cache as
another's prompt, or load a prompt into another tenant's blocks.

The scheduler therefore tells the ranks which blocks it has allocated for a step, and a rank first waits for the transfers that use any
of them. All other steps overlap with the transfers. The wait has no deadline. It ends only when the server has finished the transfer,
has dropped it, or is gone.
"""

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain

from .._lmcache import Block, BlockPool, MPConnector, MPFuture, MPOperation, MPStepMetadata, MPWorkerAdapter, SchedulerOutput
from . import _recovery

SLOW_SECONDS = 5  # A transfer normally takes less than a second.
REMINDER_SECONDS = 60
_POLL_SECONDS = 0.001  # A future's own wait cannot be interrupted once the copy has begun.
_NO_INSTANCE = 0  # A rank's ID is a random number of 63 bits.

_logger = logging.getLogger(__package__)


@dataclass(eq=False)
class _Transfer:
    adapter: MPWorkerAdapter
    future: MPFuture
    blocks: frozenset[int]
    began: float
    barrier: MPFuture | None = None  # a later request, which the server handles only after this transfer
    abandon_at: float = math.inf  # set once the connection has broken

    def is_unanswered(self) -> bool:
        """Reports whether a server that may never respond has yet to. Over gRPC, or if the rank itself copies, every transfer ends."""
        response = getattr(self.future, "raw_future_", None)
        return response is not None and _recovery.uses_zmq(self.adapter) and not response.query()


_transfers: list[_Transfer] = []  # in a rank, on the thread that runs the model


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
    previous, began = adapter.store_futures.get(request_id), time.monotonic()
    original(adapter, request_id, op, *args, **kwargs)
    if (future := adapter.store_futures.get(request_id)) is not None and future is not previous:
        _transfers.append(_Transfer(adapter, future, frozenset(chain.from_iterable(op.block_ids)), began))


def submit_retrieve_request(original: Callable[..., None], adapter: MPWorkerAdapter, request_id: str, *args: object, **kwargs: object) -> None:
    began = time.monotonic()
    original(adapter, request_id, *args, **kwargs)
    if load := adapter.retrieve_futures.get(request_id):
        future, blocks = load
        _transfers.append(_Transfer(adapter, future, frozenset(blocks), began))


def handle_preemptions(original: Callable[..., None], connector: MPConnector, metadata: MPStepMetadata) -> None:
    wait_for_transfers(getattr(metadata, "kvctrl_new_blocks", ()))
    original(connector, metadata)


def update_requests(original: Callable[..., None], runner: object, output: SchedulerOutput) -> None:
    """The V2 model runner zeroes and copies blocks here, before it calls handle_preemptions."""
    metadata = output.kv_connector_metadata
    for part in getattr(metadata, "metadata", [metadata]):  # MultiConnector has a part for each of its connectors.
        wait_for_transfers(getattr(part, "kvctrl_new_blocks", ()))
    original(runner, output)


def wait_for_transfers(blocks: Sequence[int]) -> None:
    """Returns when no transfer uses these blocks."""
    began = time.monotonic()
    warn_at = began + SLOW_SECONDS
    has_warned = False
    _forget_ended()
    awaited = {transfer for transfer in _transfers if not transfer.blocks.isdisjoint(blocks)}
    while not awaited.isdisjoint(_transfers):
        if (now := time.monotonic()) >= warn_at:
            _logger.warning("kvctrl-lmcache: the engine has waited %d s for its MP server, which may still copy the blocks that the next "
                            "step needs. It continues when the server responds or exits, so restart the server if it hangs", now - began)
            warn_at, has_warned = now + REMINDER_SECONDS, True
        time.sleep(_POLL_SECONDS)
        _forget_ended()
    if has_warned:
        _logger.warning("kvctrl-lmcache: the engine continues after waiting %d s for its MP server", time.monotonic() - began)


def _forget_ended() -> None:
    now = time.monotonic()
    _transfers[:] = [transfer for transfer in _transfers if _is_running(transfer, now)]
    for transfer in _transfers:
        if transfer.barrier is None and now >= transfer.began + SLOW_SECONDS and transfer.is_unanswered():
            _send_barrier(transfer.adapter)


def _is_running(transfer: _Transfer, now: float) -> bool:
    if transfer.abandon_at == math.inf and (broken := _recovery.last_break(transfer.adapter)) >= transfer.began:
        transfer.abandon_at = broken + _recovery.SETTLE_SECONDS
    if transfer.barrier and not _recovery.is_pending(transfer.barrier) and transfer.is_unanswered() and transfer.abandon_at == math.inf:
        _logger.warning("kvctrl-lmcache: the MP server has dropped a store or a load. Its log has the reason")
        transfer.future.raw_future_.set_result((b"", False))  # Otherwise, LMCache would never free the request's blocks.
    return now < transfer.abandon_at and _recovery.is_pending(transfer.future)


def _send_barrier(adapter: MPWorkerAdapter) -> None:
    """Tells a slow transfer from one that has raised an exception in the server, which then never responds.

    One thread of the server handles all transfers of a connection, in order. It rejects an unknown rank's store before it touches the
    GPU, so it responds to that even if every other transfer fails.
    """
    barrier = adapter.req_client.store(adapter._create_key(b"", 0, 0, request_id="kvctrl-barrier"), _NO_INSTANCE, [], b"")
    for transfer in _transfers:
        if transfer.adapter is adapter and transfer.barrier is None:
            transfer.barrier = barrier
