"""Tells the ranks which blocks the scheduler has allocated for a step, so that they first wait for the copies that still use them."""

from collections.abc import Callable, Collection

from ._lmcache import Block, BlockPool, SchedulerOutput

Wait = Callable[[Collection[int]], None]


def bind_gpu_block_pool(original: Callable[..., None], connector: object, pool: BlockPool) -> None:
    blocks = vars(connector)["kvctrl_new_blocks"] = set[int]()
    vars(pool).setdefault("kvctrl_watchers", []).append(blocks)
    original(connector, pool)


def get_new_blocks(original: Callable[..., list[Block]], pool: BlockPool, *args: object, **kwargs: object) -> list[Block]:
    blocks = original(pool, *args, **kwargs)
    for watcher in vars(pool).get("kvctrl_watchers", ()):
        watcher.update(block.block_id for block in blocks)
    return blocks


def announce(connector: object, metadata: object) -> None:
    """Moves the blocks that were allocated since the last step into its metadata, unless the scheduler has not bound its pool."""
    if (blocks := vars(connector).get("kvctrl_new_blocks")) is not None:
        vars(metadata)["kvctrl_new_blocks"] = list(blocks)
        blocks.clear()


def handle_preemptions(wait: Wait, original: Callable[..., None], connector: object, metadata: object) -> None:
    """vLLM calls this before every step."""
    wait(getattr(metadata, "kvctrl_new_blocks", ()))
    original(connector, metadata)


def update_requests(wait: Wait, original: Callable[..., None], runner: object, output: SchedulerOutput) -> None:
    """The V2 model runner zeroes and copies blocks here, before it calls handle_preemptions."""
    metadata = output.kv_connector_metadata
    for part in getattr(metadata, "metadata", [metadata]):  # MultiConnector has a part for each of its connectors.
        wait(getattr(part, "kvctrl_new_blocks", ()))
    original(runner, output)
