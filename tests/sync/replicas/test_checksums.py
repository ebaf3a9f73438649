"""Checksums of tensors, the progress of a transfer, and the names of machines."""

import queue

import pytest
import torch
import xxhash

from hf_decentral.sync.replicas import checksums, progress
from hf_decentral.sync.replicas.checksums import compute_tensor_checksum as checksum
from hf_decentral.sync.replicas.machines import describe_ranks_by_machine, get_machine
from hf_decentral.utils.launched import VARIABLE, LaunchInfo


@pytest.mark.parametrize(
    "dtype", ["float32", "bfloat16", "float8_e4m3fn", "uint8", "int64", "bool", "complex64"]
)
def test_a_checksum_depends_on_values_and_their_order_but_not_on_strides(dtype, monkeypatch):
    values = torch.arange(120.0).view(4, 30)
    tensor = values.to(getattr(torch, dtype))
    whole = checksum(tensor)
    monkeypatch.setattr(checksums, "_CHUNK_BYTES", 16)
    assert checksum(tensor.t().contiguous().t()) == whole != checksum(values.flip(0).to(tensor.dtype))
    assert checksum(tensor[0, 0]) == checksum(tensor[:1, 0]) != checksum(tensor[0, 1])


def test_a_contiguous_tensor_is_hashed_without_views_to_the_value_that_checkpoints_store(monkeypatch):
    monkeypatch.delattr(checksums, "split_into_views")
    samples = torch.arange(12, dtype=torch.uint8).view(3, 4)
    assert checksum(samples[1]) == xxhash.xxh3_64_intdigest(bytes([4, 5, 6, 7])) >> 1


def test_unusual_tensors_have_checksums():
    class Packed(torch.Tensor):
        pass

    eye = torch.eye(3)
    assert checksum(eye.as_subclass(Packed)) == checksum(torch.nn.Parameter(eye)) == checksum(eye)
    assert checksum(eye.to_sparse()) != checksum(eye.flip(0).to_sparse())
    assert checksum(eye.to("meta")) == checksum(eye[:0])
    assert checksum((eye * 1j).conj()) != checksum(eye * 1j)


def test_only_a_long_transfer_is_shown_and_all_are_counted(monkeypatch):
    lines = queue.Queue()
    monkeypatch.setattr(progress, "print_status", lines.put)
    monkeypatch.setattr(progress, "transfer_totals", progress.TransferTotals())
    with progress.TransferProgress("sending", 5) as transfer:
        transfer.advance(5)
    assert lines.empty()
    monkeypatch.setattr(progress, "_FIRST_LINE_SECONDS", 0)
    transfer = progress.TransferProgress("sending", 3_000_000)
    transfer.advance(1_000_000)
    with transfer:
        assert "1 MB of 3 MB" in lines.get(timeout=30)
        transfer.advance(2_000_000)
    assert "3 MB" in lines.get_nowait() and progress.transfer_totals.nbytes == 3_000_005


def test_machines_have_distinct_names(monkeypatch):
    machines = [("a", "0"), ("a", "0"), ("b", "1"), ("b", "2")]
    assert describe_ranks_by_machine([0, 1], machines) == "a"
    assert describe_ranks_by_machine([1, 3], machines) == "worker 1 on a and b (node 2)"
    monkeypatch.setenv(VARIABLE, LaunchInfo(["home", "rented"], [1, 1], 1).to_environment()[VARIABLE])
    assert get_machine()[0] == "rented"
