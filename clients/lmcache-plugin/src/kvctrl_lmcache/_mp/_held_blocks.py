"""Keeps the scheduler from reusing the blocks that an MP server may still read or write.

The server copies in the background, and nothing can cancel a copy. LMCache's connector protects the blocks only until their request
ends or is preempted, and only while the server answers its heartbeats. But vLLM also frees blocks while a request runs: those behind a
sliding window, and Mamba's earlier states. And a server that has stalled resumes its work, so it would store one tenant's KV cache as
another's prompt, or load a prompt into another tenant's blocks.

The scheduler therefore remembers the blocks of each step's transfers, until every rank has reported that they have ended. If vLLM frees
one of them before that, the plugin holds it. No step waits for the server, and an engine whose server is frozen or dead serves with its
other blocks. A block that a request still owns gets no further reference, because vLLM requires that some blocks have only one.
"""

import itertools
import logging
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import cast

from .._lmcache import (
    Block,
    BlockManager,
    BlockPool,
    EngineProcess,
    MPConnector,
    MPRankReport,
    MPStepMetadata,
    Request,
    Scheduler,
    SchedulerOutput,
    TransferReports,
)
from ._pending_transfers import SLOW_SECONDS

POLL_SECONDS = 1.0  # between the steps of an idle engine that holds blocks
REMINDER_SECONDS = 60.0

_logger = logging.getLogger(__package__)
_step_numbers = itertools.count()


@dataclass
class _Step:
    """A step whose transfers may still run."""

    block_ids: frozenset[int]
    unreported_ranks: int
    began: float
    held: dict[int, Block] = field(default_factory=dict)  # by identity, because HiSparse's second pool has the same IDs


@dataclass
class _Holds:
    """The state of one pool. Only the scheduler's thread uses it."""

    steps: dict[str, _Step] = field(default_factory=dict)  # by name, oldest first
    last_step: float = 0.0
    last_warning: float | None = None

    def holding(self) -> list[_Step]:
        return [step for step in self.steps.values() if step.held]

    def overdue(self) -> list[_Step]:
        limit = time.monotonic() - SLOW_SECONDS
        return [step for step in self.holding() if step.began <= limit]


def _holds_of(pool: BlockPool) -> _Holds:
    if (holds := vars(pool).get("kvctrl_holds")) is None:
        holds = pool.kvctrl_holds = _Holds()
    return holds


def _count(steps: list[_Step]) -> int:
    return len(set[int]().union(*(step.held for step in steps)))


def build_connector_meta(original: Callable[..., MPStepMetadata], connector: MPConnector, output: SchedulerOutput) -> MPStepMetadata:
    metadata, pool = original(connector, output), connector._gpu_block_pool
    holds = _holds_of(pool)
    holds.last_step = time.monotonic()
    if metadata.requests:
        metadata.kvctrl_step = f"kvctrl step {next(_step_numbers)}"
        block_ids = frozenset[int]().union(*(transfer.op.flat_block_ids for transfer in metadata.requests))
        parallel = connector._vllm_config.parallel_config
        ranks = 1 if parallel.distributed_executor_backend == "external_launcher" else parallel.world_size  # It has a scheduler for each rank.
        holds.steps[metadata.kvctrl_step] = _Step(block_ids, ranks, holds.last_step)
    _log(holds, pool)
    return metadata


def _log(holds: _Holds, pool: BlockPool) -> None:
    now = holds.last_step
    if not (overdue := holds.overdue()):
        if holds.last_warning is not None:
            _logger.warning("kvctrl-lmcache: the engine has all its KV cache blocks again")
        holds.last_warning = None
    elif holds.last_warning is None or now >= holds.last_warning + REMINDER_SECONDS:
        _logger.warning("kvctrl-lmcache: the engine serves without %d of its %d KV cache blocks, because its MP server has not confirmed for %d s "
                        "that it has finished copying them. They return when that server, or a new one, responds",
                        _count(overdue), pool.num_gpu_blocks - 1, now - overdue[0].began)
        holds.last_warning = now


def free_blocks(original: Callable[..., None], pool: BlockPool, blocks: Iterable[Block], *args: object, **kwargs: object) -> None:
    if steps := _holds_of(pool).steps:
        blocks = list(blocks)
        freed = {block.block_id for block in blocks if not block.is_null}
        for step in steps.values():
            if in_transfer := freed & step.block_ids:
                new = {id(block): block for block in blocks if block.block_id in in_transfer and id(block) not in step.held}
                pool.touch(list(new.values()))
                step.held |= new
    original(pool, blocks, *args, **kwargs)


def update_connector_output(original: Callable[..., None], connector: MPConnector, reports: TransferReports) -> None:
    """Frees the blocks of the steps that all ranks have reported. See _pending_transfers.build_connector_worker_meta."""
    report = cast("MPRankReport | None", reports.kv_connector_worker_meta)
    if report is not None:
        pool, ranks = connector._gpu_block_pool, report.completed_store_requests
        steps = _holds_of(pool).steps
        for name in [name for name in ranks if name in steps]:
            steps[name].unreported_ranks -= ranks.pop(name)
            if not steps[name].unreported_ranks:
                pool.free_blocks(list(steps.pop(name).held.values()))
    original(connector, reports)


def reset_prefix_cache(original: Callable[..., bool], pool: BlockPool) -> bool:
    """vLLM refuses a reset unless all blocks are free. It changes only their hashes, so the held ones need not prevent it."""
    holds = _holds_of(pool)
    steps, holds.steps = holds.steps, {}
    held = [block for step in steps.values() for block in step.held.values()]
    pool.free_blocks(held)
    try:
        return original(pool)
    finally:
        pool.touch(held)
        holds.steps = steps


def has_pending_block_frees(original: Callable[..., bool], connector: MPConnector) -> bool:
    """While blocks are about to return, vLLM preempts no request for lack of them."""
    holds = _holds_of(connector._gpu_block_pool)
    return original(connector) or (bool(holds.holding()) and not holds.overdue())


def allocate_slots(original: Callable[..., object], manager: BlockManager, request: Request, *args: object, **kwargs: object) -> object:
    blocks = original(manager, request, *args, **kwargs)
    if blocks is None:
        request.kvctrl_too_few_blocks = manager.block_pool.get_num_free_blocks()
    return blocks


def skip_oversized(original: Callable[..., bool], scheduler: Scheduler, request: Request) -> bool:
    """vLLM admits requests in order, so one that cannot fit without the held blocks would make all others wait for the server too."""
    if hasattr(request, "kvctrl_too_few_blocks"):
        pool = scheduler.kv_cache_manager.block_pool
        if (held := _count(_holds_of(pool).overdue())) and request.kvctrl_too_few_blocks >= pool.num_gpu_blocks - 1 - held:
            return False
    return original(scheduler, request)


def has_pending_push_work(original: Callable[..., bool], connector: MPConnector) -> bool:
    """The ranks report only in a step, so an idle engine runs an empty one now and then.

    Constant steps would take a core, and vLLM would neither pause nor exit until they end.
    """
    holds = _holds_of(connector._gpu_block_pool)
    return original(connector) or (bool(holds.holding()) and time.monotonic() >= holds.last_step + POLL_SECONDS)


def process_input_queue(wake_up: object, original: Callable[..., None], core: EngineProcess) -> None:
    """An idle engine blocks here. The alarm makes it look for work when its next empty step is due."""
    if not _holds_of(core.scheduler.kv_cache_manager.block_pool).holding() or core.has_work():
        original(core)
        return
    alarm = threading.Timer(POLL_SECONDS, core.input_queue.put_nowait, [(wake_up, None)])
    alarm.start()
    try:
        original(core)
    finally:
        alarm.cancel()
