"""Where a kernel finds a chunk's tiles."""

from unittest.mock import patch

import torch

from hf_decentral.sync.codecs.gradients.tile_table import TileTable
from hf_decentral.sync.codecs.gradients.tiles import GradientChunk, GradientRowRange

CPU = torch.device("cpu")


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
