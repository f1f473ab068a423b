"""Tests that the plugin's checksum of the weights notices every change. It runs in vLLM's environment, with the plugin on PYTHONPATH."""

import os
import random
import unittest
from types import SimpleNamespace
from unittest import mock

import torch

from kvctrl_lmcache._sharing import _checksum

SEED = int(os.environ.get("SEED", 1))
DTYPES = torch.float32, torch.bfloat16, torch.float8_e4m3fn, torch.int32
SMALL_PIECES = mock.patch.object(_checksum, "PIECE_BYTES", 1 << 16)


def checksum(*tensors):
    model = SimpleNamespace(parameters=lambda: tensors, named_buffers=list, modules=list)
    value, is_complete = _checksum.of_model(model)
    assert is_complete
    return value


def layouts(dtype):
    """Yields weights as vLLM's layers arrange them."""
    def new(*shape):
        return (100 * torch.randn(shape)).to(dtype)

    yield "a scale", new()
    yield "a norm", new(577)
    yield "a matrix", new(256, 512)
    yield "transposed", new(256, 512).T
    yield "padded", new(256, 520)[:, :512]
    yield "experts", new(5, 192, 384)
    yield "unaligned", new(1 + 256 * 512)[1:].view(256, 512)


class ChecksumTest(unittest.TestCase):
    def setUp(self):
        torch.manual_seed(SEED)
        self.rng = random.Random(SEED)

    @SMALL_PIECES
    def test_notices_any_bit(self):
        for dtype in DTYPES:
            for name, tensor in layouts(dtype):
                bits_per_element = 8 * dtype.itemsize
                integers = tensor.view(getattr(torch, f"int{bits_per_element}"))  # shares the tensor's memory
                before = checksum(tensor)
                corners = [(0,) * tensor.dim(), (-1,) * tensor.dim()]
                random_positions = [tuple(self.rng.randrange(size) for size in tensor.shape) for _ in range(20)]
                for position in corners + random_positions:
                    bit = 1 << self.rng.randrange(bits_per_element - 1)
                    integers[position] ^= bit
                    self.assertNotEqual(checksum(tensor), before, (name, dtype, position))
                    integers[position] ^= bit
                self.assertEqual(checksum(tensor), before)

    def test_notices_changes_that_keep_the_sums_of_a_matrixs_rows(self):
        for dtype in torch.float32, torch.bfloat16:
            weight = torch.randn(512, 1024).to(dtype)
            changed = {
                "negated": -weight,
                "columns swapped": weight[:, [4, 1, 2, 3, 0, *range(5, 1024)]].contiguous(),
                "rows swapped": weight[[1, 0, *range(2, 512)]],
                "a row negated": weight.clone(),
                "a column negated": weight.clone(),
            }
            changed["a row negated"][7] *= -1
            changed["a column negated"][:, 3] *= -1
            for name, other in changed.items():
                self.assertNotEqual(checksum(other), checksum(weight), (name, dtype))

    @SMALL_PIECES
    def test_ignores_padding_and_addresses(self):
        values = torch.randn(256, 512)
        # Each row is followed by 8 random values, which differ between the two tensors.
        padded = torch.randn(256, 520)[:, :512].copy_(values)
        differently_padded = torch.randn(256, 520)[:, :512].copy_(values)
        self.assertEqual(checksum(padded), checksum(differently_padded))

        unaligned = torch.empty(1 + values.numel())[1:].view_as(values).copy_(values)
        empty = torch.empty(0, 4)
        self.assertEqual(checksum(unaligned, empty), checksum(values))

    @SMALL_PIECES
    def test_copies_no_whole_weight(self):
        for name, tensor in layouts(torch.float32):
            with torch.profiler.profile(profile_memory=True) as profile:
                checksum(tensor)
            largest_allocation = max(event.cpu_memory_usage for event in profile.events())
            self.assertLessEqual(largest_allocation, _checksum.PIECE_BYTES, name)

    def test_reports_a_tensor_that_it_cannot_read(self):
        model = SimpleNamespace(parameters=lambda: [torch.ones(4), torch.ones(4, device="meta")], named_buffers=list, modules=list)
        with self.assertLogs("kvctrl_lmcache", "WARNING"):
            _, is_complete = _checksum.of_model(model)
            self.assertFalse(is_complete)
