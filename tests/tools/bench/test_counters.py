from __future__ import annotations

import socket

import torch

from hf_decentral.tools.bench.allocator import release_freed_memory
from hf_decentral.tools.bench.measure import PeakMemoryTracker, count_sent_bytes, count_socket_sent_bytes

CPU = torch.device("cpu")
MIB = 1 << 20


def test_socket_bytes_are_counted():
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as near,
        server.accept()[0] as far,
    ):
        before = count_socket_sent_bytes()
        near.sendall(bytes(1000))
        far.sendall(bytes(500))
        for end, count in ((far, 1000), (near, 500)):
            while count:
                count -= len(end.recv(count))
        assert count_socket_sent_bytes() - before == 1500  # both ends are ours


def test_only_one_worker_of_a_shaped_host_counts_for_it():
    assert count_sent_bytes(True, 1, "gloo", None) == 0.0


def test_nobody_counts_for_others_where_there_are_no_sockets():
    assert count_sent_bytes(False, 0, "nccl", None) is None


def test_the_peak_is_seen_though_it_has_passed():
    with release_freed_memory():
        peak = PeakMemoryTracker(CPU)
        saved = torch.ones(8 * MIB // 4)
        peak.reset()
        del saved
        passing = torch.ones(64 * MIB // 4)
        del passing
        assert 60 * MIB < peak.get_peak_increase_bytes() < 80 * MIB


def test_reset_discards_the_earlier_peak():
    with release_freed_memory():
        peak = PeakMemoryTracker(CPU)
        passing = torch.ones(64 * MIB // 4)
        del passing
        saved = torch.ones(8 * MIB // 4)
        peak.reset()
        assert 6 * MIB < peak.get_peak_increase_bytes() < 30 * MIB
        assert saved.numel()
