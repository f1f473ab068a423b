"""Computes a checksum of every value in a rank's weights, on the device that holds them, and without a copy of any whole weight."""

import hashlib
import logging
import sys
from collections.abc import Iterator

from .. import _upstream
from .._lmcache import Model, Tensor

# These buffers come from the checkpoint, such as the scales of an FP8 cache. Others can change while the engine runs.
LOADED_BUFFERS = "k_scale", "v_scale", ".layer_scalar", ".e_score_correction_bias", ".expert_bias", ".router_bias"
EXPERT_WEIGHTS = "w13_weight", "w2_weight"
PIECE_BYTES = 16 << 20  # the most that is copied at once, if a weight has gaps in its memory
WORD_BYTES = 8
ROW_WORDS = 2039  # a prime, so that the rows do not line up with those of a matrix

_logger = logging.getLogger(__package__)


def of_model(model: Model) -> tuple[str, bool]:
    """Returns the checksum, and whether it covers all weights."""
    wrapped = _wrapped_experts(model)
    checksum, is_complete = hashlib.sha256(), not wrapped
    for tensor in *_tensors(model), *wrapped:
        try:
            for part in _reduce(tensor):
                checksum.update(part)
        except (RuntimeError, TypeError, AssertionError, AttributeError) as error:  # Some quantized tensors cannot be viewed as bytes.
            if is_complete:
                _logger.warning("kvctrl-lmcache cannot read all weights, so every call to the ranks counts as new weights: %r", error)
            is_complete = False
    return checksum.hexdigest(), is_complete


def _tensors(model: Model) -> list[Tensor]:
    offloaded = _offloaded_parameters()
    parameters = (offloaded.get(id(parameter), parameter) for parameter in model.parameters())
    return [*parameters, *(buffer for name, buffer in model.named_buffers() if name.endswith(LOADED_BUFFERS))]


def _wrapped_experts(model: Model) -> list[Tensor]:
    """With Triton's MXFP4 kernels, as for gpt-oss, objects of that library replace the experts' parameters. Their scales are elsewhere."""
    wrappers = (vars(module)[name] for module in model.modules() for name in EXPERT_WEIGHTS if vars(module).get(name) is not None)
    return [getattr(getattr(wrapper, "storage", None), "data", wrapper) for wrapper in wrappers]


def _offloaded_parameters() -> dict[int, Tensor]:
    """Returns their values by their IDs. With --offload-group-size, the parameters themselves are buffers that several layers share."""
    is_imported = _upstream.module_of("get_offloader") in sys.modules
    layers = getattr(_upstream.get("get_offloader")(), "module_offloaders", ()) if is_imported else ()
    return {id(offloader._param): offloader._cpu_storage for layer in layers for offloader in layer._param_offloaders.values()}


def _reduce(tensor: Tensor) -> Iterator[bytes]:
    """Yields about a thousandth of the tensor's size, which depends on all of its values and their positions."""
    if hasattr(tensor, "__tensor_flatten__"):  # A quantized tensor, such as TorchAO's, keeps its data in plain ones.
        for name in tensor.__tensor_flatten__()[0]:
            yield from _reduce(getattr(tensor, name))
    elif tensor.numel():
        in_memory_order = tensor.detach().permute(sorted(range(tensor.dim()), key=tensor.stride, reverse=True))
        yield from map(_sums, _pieces(in_memory_order))


def _pieces(tensor: Tensor) -> Iterator[Tensor]:
    size = tensor.numel() * tensor.element_size()
    if size <= PIECE_BYTES:
        yield tensor
    elif len(tensor) == 1:
        yield from _pieces(tensor[0])
    else:
        for part in tensor.split(max(1, len(tensor) * PIECE_BYTES // size)):
            yield from _pieces(part)


def _sums(piece: Tensor) -> bytes:
    """Arranges the bytes as a table of integers, and returns the sums of its rows and columns, followed by the remaining bytes.

    The sums wrap around, so they are exact on any device. Rows alone would miss a swap within a row, or two changes that cancel out.
    """
    import torch

    data = piece.contiguous().as_strided((piece.numel(),), (1,)).view(torch.uint8)
    if data.storage_offset() % WORD_BYTES:
        data = data.clone()
    end = len(data) - len(data) % (ROW_WORDS * WORD_BYTES)
    if end:
        table = data[:end].view(torch.int64).view(-1, ROW_WORDS)
        data = torch.cat([table.sum(1).view(torch.uint8), table.sum(0).view(torch.uint8), data[end:]])
    return bytes(data.cpu().numpy())
