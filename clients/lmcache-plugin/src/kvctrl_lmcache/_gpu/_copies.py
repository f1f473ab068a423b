"""Repairs the copies between vLLM's KV cache and LMCache's chunks (LMCache issue 4463).

vLLM keeps each head of each token in one row, with the key followed by the value. A chunk has one plane for the keys
and one for the values. LMCache's kernel expects the chunk to consist of such rows too, so it copies only half of them.
"""

from collections.abc import Callable

import torch

from .. import _upstream

TOKEN_MAJOR = _upstream.get("EngineKVFormat.NL_X_NB_BS_NH_CS")  # vLLM's layouts LBNHC and BLNHC
HEAD_MAJOR = _upstream.get("EngineKVFormat.NL_X_NB_NH_BS_CS")  # LBHNC and BLHNC


def transfer(original: Callable[..., None], chunk: torch.Tensor, layer_addresses: torch.Tensor, slots: torch.Tensor, device: torch.device,
             total_slots: int, direction: object, kv_format: object, block_size: int = 0, head_size: int = 0, skip_prefix_n_tokens: int = 0,
             block_stride_elems: int = 0) -> None:
    """Runs the kernel once for each plane, and presents every row to it as a block with one token and one head.

    The kernel computes the address of a block with 64 bits. Its other offsets have 32, and would overflow at 16 GiB.
    """
    if kv_format not in (TOKEN_MAJOR, HEAD_MAJOR):
        return original(chunk, layer_addresses, slots, device, total_slots, direction, kv_format, block_size=block_size, head_size=head_size,
                        skip_prefix_n_tokens=skip_prefix_n_tokens, block_stride_elems=block_stride_elems)
    planes, layers, _, token_width = chunk.shape  # With MLA, there is one plane.
    row_width = head_size  # In these formats, LMCache's head size includes both the key and the value.
    head_width = row_width // planes
    heads = token_width // head_width
    rows_per_block = block_stride_elems // row_width or block_size * heads
    token_step, head_step = (1, block_size) if kv_format == HEAD_MAJOR else (heads, 1)

    slots = slots.to(layer_addresses.device)[:, None]
    first_rows = slots // block_size * rows_per_block + slots % block_size * token_step
    rows = first_rows + torch.arange(0, heads * head_step, head_step, device=slots.device)
    rows = rows.masked_fill(slots < 0, -1).flatten()  # The kernel skips negative slots.
    for plane in range(planes):
        addresses = layer_addresses + plane * head_width * chunk.element_size()
        original(chunk[plane].view(1, layers, -1, head_width), addresses, rows, device, total_slots, direction, TOKEN_MAJOR, block_size=1,
                 head_size=head_width, skip_prefix_n_tokens=skip_prefix_n_tokens * heads, block_stride_elems=row_width)
