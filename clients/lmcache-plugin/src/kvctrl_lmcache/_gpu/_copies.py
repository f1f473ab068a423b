"""Repairs the copies between vLLM's KV cache and LMCache's chunks (LMCache issue 4463).

vLLM keeps each head of each token in one row, with the key followed by the value. A chunk has one plane for the keys
and one for the values. LMCache's kernel expects the chunk to consist of such rows too, so it copies only half of them.

The repair launches the kernel once for each plane. It presents the key and the value of a row as two neighboring tokens of a
head-major block, whose heads are half as wide. A plane's tokens then have the slots planes * slot + plane.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch

from .. import _upstream

TOKEN_MAJOR = _upstream.get("EngineKVFormat.NL_X_NB_BS_NH_CS")  # vLLM's layouts LBNHC and BLNHC
HEAD_MAJOR = _upstream.get("EngineKVFormat.NL_X_NB_NH_BS_CS")  # LBHNC and BLHNC
FORMATS = TOKEN_MAJOR, HEAD_MAJOR


@dataclass(frozen=True)
class PagedCache:
    """vLLM's KV cache, as LMCache describes it to its kernel. Sizes are in elements."""

    layer_addresses: torch.Tensor
    device: torch.device
    total_slots: int
    kv_format: object
    block_size: int
    row_width: int  # LMCache's head size, which in these formats includes both the key and the value
    block_stride: int  # 0 if the blocks of a layer are adjacent


class Planes:
    """Copies single planes of chunks that have the same shape, apart from their lengths."""

    def __init__(self, kernel: Callable[..., None], cache: PagedCache, chunk: torch.Tensor, direction: object) -> None:
        self._kernel, self._cache, self._direction = kernel, cache, direction
        self._count, _, _, token_width = chunk.shape  # With MLA, there is one plane.
        token_stride = self._count * token_width
        block_stride = cache.block_stride or cache.block_size * token_stride
        if cache.kv_format == HEAD_MAJOR:
            self._slots_per_block = cache.block_size
            self._group_size, self._group_stride = self._count * cache.block_size, block_stride
        else:  # Each token is a block of its own. Those of other layers can lie in between.
            self._slots_per_block = block_stride // token_stride
            self._group_size, self._group_stride = self._count, token_stride
        if cache.total_slots // cache.block_size * self._slots_per_block * self._count > 1 << 31:
            raise OverflowError("the KV cache has too many tokens for this layout; set VLLM_KV_CACHE_LAYOUT=LBNHC")

    def slots(self, slots: torch.Tensor) -> torch.Tensor:
        """Translates vLLM's slots into a row for each plane. Negative ones, which the kernel skips, stay negative."""
        size = self._cache.block_size
        if self._slots_per_block != size:
            slots = slots // size * self._slots_per_block + slots % size
        return slots * self._count + torch.arange(self._count, device=slots.device)[:, None]

    def copy(self, plane: torch.Tensor, slots: torch.Tensor, skipped_tokens: int) -> None:
        """Launches the kernel on the current stream. The plane keeps the chunk's first dimension, with a size of 1."""
        cache = self._cache
        head_size = cache.row_width // self._count // 2  # The kernel doubles it in this format.
        self._kernel(plane, cache.layer_addresses, slots, cache.device, cache.total_slots, self._direction, HEAD_MAJOR,
                     block_size=self._group_size, head_size=head_size, skip_prefix_n_tokens=skipped_tokens,
                     block_stride_elems=self._group_stride)


def transfer(original: Callable[..., None], chunk: torch.Tensor, layer_addresses: torch.Tensor, slots: torch.Tensor, device: torch.device,
             total_slots: int, direction: object, kv_format: object, block_size: int = 0, head_size: int = 0, skip_prefix_n_tokens: int = 0,
             block_stride_elems: int = 0) -> None:
    """Repairs one call of the kernel. LMCache's default connector does not get here, because _batches.py copies for it."""
    if kv_format not in FORMATS:
        return original(chunk, layer_addresses, slots, device, total_slots, direction, kv_format, block_size=block_size, head_size=head_size,
                        skip_prefix_n_tokens=skip_prefix_n_tokens, block_stride_elems=block_stride_elems)
    cache = PagedCache(layer_addresses, device, total_slots, kv_format, block_size, head_size, block_stride_elems)
    planes = Planes(original, cache, chunk, direction)
    for plane, plane_slots in zip(chunk.split(1), planes.slots(slots.to(layer_addresses.device))):
        planes.copy(plane, plane_slots, skip_prefix_n_tokens)
