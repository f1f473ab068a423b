"""A vLLM plugin, for tests only, that silently replaces chunks by those of another prompt.

It acts only if the engine's directory has the file damageable at the start, and then while it has one of these:

    damage-chunk-N        in every load, the chunk that begins at token N
    damage-continuations  every chunk of a load that continues a prefix in vLLM's own cache
    damage-rank-N         every chunk that rank N loads
    damage-transfers      every chunk that arrives from a peer
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from lmcache_cpu_connector import in_process_module, wrap_loads

_previous: dict[int, Any] = {}  # the original contents of the last damaged chunk at each position


def replace(chunk: Any, position: int) -> None:
    other = _previous.get(position, chunk.tensor * 0)
    _previous[position] = chunk.tensor.clone()
    chunk.tensor.copy_(other)


def allow_damaged_loads() -> None:
    def damaging(rank: int, load: Callable[..., None]) -> Callable[..., None]:
        def batched_to_gpu(chunks: list[Any], starts: list[int], ends: list[int], **request: Any) -> None:
            damages_all = Path(f"damage-rank-{rank}").exists() or (0 not in starts and Path("damage-continuations").exists())
            for chunk, start in zip(chunks, starts):
                if damages_all or Path(f"damage-chunk-{start}").exists():
                    replace(chunk, start)
            load(chunks, starts, ends, **request)

        return batched_to_gpu

    wrap_loads(damaging)


def allow_damaged_transfers() -> None:
    channel = in_process_module("transfer_channel.nixl_channel").NixlChannel
    original = channel.async_batched_read

    async def read(self: Any, chunks: list[Any], *args: Any, **kwargs: Any) -> Any:
        result = await original(self, chunks, *args, **kwargs)
        if Path("damage-transfers").exists():
            for position, chunk in enumerate(chunks):
                replace(chunk, position)
        return result

    channel.async_batched_read = read


def register() -> None:
    if Path("damageable").exists():
        allow_damaged_loads()
        allow_damaged_transfers()


register.changes_weights = False  # type: ignore[attr-defined]
