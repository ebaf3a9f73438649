"""The copies between gradients and tiles, as a CPU and as a GPU makes them."""

import math

import pytest
import torch
from torch.nn.functional import pad

from hf_decentral.sync.codecs.gradients.formats import build_format
from hf_decentral.sync.codecs.gradients.packing import GradientRowRange, TilePacker
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, split_gradients_into_chunks
from tests.virtual_gpu.kernel_counter import Kernels

MATRICES = [(4, 6), (9, 6), (8, 12), (9, 14), (3, 5)]  # a tile, as wide as one, several, ragged, smaller


def cut_into_tiles(matrix):
    padded = pad(matrix, (0, -matrix.shape[1] % 6, 0, -matrix.shape[0] % 4))
    return [tile for band in padded.split(4) for tile in band.split(6, 1)]


@pytest.mark.parametrize("stacks", [False, True])
@pytest.mark.parametrize("shapes", [MATRICES * 3, sorted(MATRICES * 3)], ids=["alternating", "adjacent"])
@pytest.mark.parametrize(("first", "transposes_tall"), [(0, False), (2, False), (0, True)])
def test_tiles_are_the_matrices_cut_row_by_row(stacks, shapes, first, transposes_tall):
    torch.manual_seed(0)
    parts = tuple(GradientRowRange(str(k), first, *shape) for k, shape in enumerate(shapes))
    sizes = {name: (first + height) * width for name, _, height, width in parts}
    bucket = torch.randn(sum(sizes.values())).bfloat16()
    flat = dict(zip(sizes, bucket.split(list(sizes.values())), strict=True))
    matrices = [flat[part.name].view(-1, part.width)[first:] for part in parts]
    if transposes_tall:
        matrices = [matrix.T if len(matrix) > len(matrix.T) else matrix for matrix in matrices]
    expected = [tile for matrix in matrices for tile in cut_into_tiles(matrix.float())]
    expected = torch.stack([*expected, torch.zeros(4, 6)])
    chunk = GradientChunk(parts, tuple(expected.shape), build_format("int4"), transposes_tall)
    packer = TilePacker(chunk.iter_row_ranges_with_tiles(), chunk.shape, stacks, transposes_tall)

    assert torch.equal(packer.pack(flat, torch.float32, bucket.device), expected)

    before = bucket.clone()
    packer.unpack(-expected, flat)
    for matrix in matrices:
        matrix.neg_()
    assert torch.equal(bucket, before)


@pytest.mark.parametrize("shape", [(2, 4), (4, 2)])
def test_a_gradient_may_have_gaps_in_its_memory(shape):
    memory = torch.arange(24.0)
    flat = {"w": memory[::2]}
    chunk = GradientChunk((GradientRowRange("w", 1, *shape),), (2, 2, 2), build_format("int4"))
    tiles = chunk.pack_into_tiles(flat, torch.float32)
    assert torch.equal(tiles, chunk.pack_into_tiles({"w": flat["w"].contiguous()}, torch.float32))

    chunk.unpack_from_tiles(-tiles, flat)
    assert torch.equal(flat["w"][shape[1] :][:8], -torch.arange(0.0, 24, 2)[shape[1] :][:8])
    assert torch.equal(memory[1::2], torch.arange(1.0, 24, 2))


@pytest.mark.parametrize("averaging", ["int4", "split"])
def test_further_tensors_of_equal_shape_take_a_gpu_no_further_kernel(averaging):
    def count_kernels(layers):
        shapes = dict(enumerate([(96, 96), (256, 96), (96, 256), (96,)] * layers))
        shapes = {str(k): shape for k, shape in shapes.items()}
        flat = {name: torch.empty(math.prod(shape), device="meta") for name, shape in shapes.items()}
        with Kernels() as seen:
            for chunk in split_gradients_into_chunks(shapes, 1 << 22, 2, build_format(averaging)):
                chunk.unpack_from_tiles(chunk.pack_into_tiles(flat, torch.float32), flat)
        return seen.total

    assert count_kernels(4) == count_kernels(24) < 20
