"""Quantized All-Reduce says where it would do something else than its user expects."""

from unittest.mock import patch

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

from hf_decentral.errors import SettingsError
from hf_decentral.sync.allreduce import hooks as all_reduce
from hf_decentral.sync.allreduce import reduction
from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from tests.processes import run

pytestmark = pytest.mark.processes
SCATTERED = torch.arange(256 * 255).view(256, 255) % 2
ROWS = torch.arange(256)[:, None] % 2


def _masked(rank, code, mask):
    model = torch.nn.Linear(255, 256)
    model.weight.register_hook(lambda gradient: gradient * mask)
    wrapped, coded = DistributedDataParallel(model), QuantizedAllReduce(code)
    coded.attach(wrapped)
    with patch.object(reduction.logger, "warning") as warning:
        for _ in range(2):
            wrapped(torch.randn(8, 255)).square().sum().backward()
    coded.close()
    return warning.call_count, not (model.weight.grad * (1 - mask)).any()


def _masks(rank):
    coarse = [(code, mask) for code in ("int1", "subbit(8)") for mask in (ROWS, SCATTERED)]
    return [_masked(rank, *case) for case in (("int4", SCATTERED), *coarse)]


def test_a_mask_is_kept_or_there_is_a_warning():
    assert run(2, _masks) == [[(0, True), (0, True), (1, False), (0, True), (1, False)]] * 2


def _hosts(rank):
    for hosts in (2, "01", [0, 0, 1, 1]):
        with pytest.raises(SettingsError, match="2 in all"):
            QuantizedAllReduce("int4", hosts)
    with patch.object(all_reduce.logger, "warning") as warning:
        reducer = QuantizedAllReduce("int4", [1, 1])
    torch.distributed.barrier()  # the other worker may still be connecting
    reducer.close()
    return warning.call_count


def test_hosts_are_checked_and_a_single_one_is_reported():
    assert run(2, _hosts) == [1, 0]
