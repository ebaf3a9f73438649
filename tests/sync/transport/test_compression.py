"""A compressed message arrives bit for bit, in parts that fit its receiver's buffers."""

import pytest
import torch
import torch.distributed as dist

from hf_decentral.sync.codecs.gradients.quantizer import Quantizer
from hf_decentral.sync.transport.link import compression
from hf_decentral.sync.transport.link.channel import Channel
from hf_decentral.sync.transport.link.core import Link
from hf_decentral.sync.transport.link_test import measure_link_bandwidth
from tests.processes import run


def send(message, count):
    """Return the bytes sent, once the message has been restored from buffers with stale contents."""
    parts = compression.compress_into_parts(message, count)
    buffer = compression.allocate_parts(len(message), count).fill_(0xAB)
    buffer[:, : parts.shape[1]] = parts
    compression.decompress_from_parts(buffer, restored := torch.empty_like(message))
    assert restored.equal(message)
    return parts.numel()


@pytest.mark.parametrize("count", [1, 2, 7, 64])
@pytest.mark.parametrize("values", [1, 2, 16, 256])
def test_any_bytes_arrive_and_grow_by_little(count, values):
    draw = torch.Generator().manual_seed(count)
    for size in (1, 9, 16_384, *torch.randint(1, 100_000, (5,), generator=draw).tolist()):
        message = torch.randint(values, (size,), generator=draw, dtype=torch.uint8)
        assert send(message, count) <= size + 8 * (count + 1)


def test_quantized_gradients_shrink():
    tiles = torch.randn(16, 128, 128, generator=torch.Generator().manual_seed(0))
    message = Quantizer(4, 128, 128).encode(tiles, torch.zeros_like(tiles)).view(torch.uint8).flatten()
    assert send(message, 32) < 0.9 * len(message)


def test_compression_does_not_flatter_the_link_test_which_draws_no_random_numbers():
    shares, state = [], torch.get_rng_state()

    def record(values):
        shares.append(send(values.view(torch.uint8), 1) / values.nbytes)

    measure_link_bandwidth(record, 2, 0, torch.device("cpu"))
    assert min(shares) > 0.85 and torch.get_rng_state().equal(state)


def _exchange_on_one_connection(rank):
    channel = Channel(Link.open(dist.new_group()), compresses=True)
    for sizes in ([50_000, 3, 50_000, 0], [4096, 50_000, 50_000, 50_000]):  # then with early receives
        sent = [torch.arange(2.0 * size).view(2, size) % 7**k + rank / 2 for k, size in enumerate(sizes)]
        received = list(map(torch.empty_like, sent))
        for transfer in list(map(channel.start_all_to_all, received, sent)):
            transfer.wait()
        for got, own in zip(received, sent, strict=True):
            assert got[1 - rank].equal(own[rank] + 0.5 - rank)
        channel.post_receives_for_next_step()
    dist.barrier()


@pytest.mark.processes
def test_messages_of_one_size_stay_in_order_however_they_shrink():
    run(2, _exchange_on_one_connection)
