"""Where a kernel finds a chunk's tiles."""

from dataclasses import replace
from unittest.mock import patch

import torch

from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.codecs.gradients.quantizer import IntegerFormat
from hf_decentral.sync.codecs.gradients.tile_table import TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, GradientRowRange

CPU = torch.device("cpu")


def test_only_an_adapters_kernels_reach_transposed_tiles():
    parts = GradientRowRange("wide", 1, 5, 20), GradientRowRange("tall", 2, 20, 5)
    flat = {"wide": torch.arange(1.0, 121), "tall": -torch.arange(1.0, 111)}
    chunk = GradientChunk(parts, (13, 3, 8), NarrowFormat(1), transposes_tall=True)
    located = TileTable(chunk, CPU).locate(flat)
    tiles = torch.zeros(chunk.shape)
    for tile, (index, offset, stride, height, width) in zip(tiles, located.table.tolist(), strict=True):
        strides = (1, -stride) if stride < 0 else (stride, 1)
        tile[:height, :width] = located.tensors[index].as_strided((height, width), strides, offset)
    assert torch.equal(tiles, chunk.pack_into_tiles(flat, torch.float32))
    assert TileTable(replace(chunk, format=IntegerFormat(4)), CPU).locate(flat) is None


def test_each_stream_copies_the_addresses_only_when_they_change():
    def locate(gradient, stream):
        with (
            patch.object(torch.Tensor, "is_cuda", True),
            patch.object(torch.cuda, "current_stream", return_value=stream),
        ):
            return table.locate({"w": gradient}).addresses

    table = TileTable(GradientChunk((GradientRowRange("w", 0, 4, 4),), (1, 4, 4), None), CPU)
    gradient, moved = torch.zeros(2, 16)
    encoding, decoding = locate(gradient, "encoding"), locate(gradient, "decoding")
    assert encoding is not decoding
    assert locate(gradient, "encoding") is encoding and locate(gradient, "decoding") is decoding
    assert locate(moved, "encoding").tolist() == [moved.data_ptr()]
    assert encoding.tolist() == [gradient.data_ptr()]  # a queued kernel may still read it
