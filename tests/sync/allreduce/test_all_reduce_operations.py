"""The device operations and bytes of a step of GPT-2 124M, on meta tensors and torch's fake process group."""

from functools import cache
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.testing._internal.distributed.fake_pg import FakeStore
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral.sync.allreduce.hooks import QuantizedAllReduce
from hf_decentral.sync.codecs.gradients.formats import QUANTIZED
from hf_decentral.sync.transport.background import BackgroundThread
from tests.operations import Operations
from tests.sync.launches import run_among


def at_once(self, work):
    """Operations are counted on one thread; for CUDA tensors they are all queued by one, too."""
    result = work()
    return lambda timeout=None: result


@cache
def get_model():
    with torch.device("meta"):
        return GPT2LMHeadModel(GPT2Config())


def counted(rank, code):
    BackgroundThread.submit = at_once
    dist.all_to_all_single = lambda out, sent, **_: SimpleNamespace(wait=out.zero_)  # one operation
    model = get_model()
    buffer = torch.empty(model.num_parameters(), device="meta")
    bucket = SimpleNamespace(buffer=lambda: buffer, parameters=model.parameters, index=int, is_last=lambda: 1)
    results = {}
    for hosts in (4, 16, 64):
        dist.destroy_process_group()
        dist.init_process_group("fake", rank=1, world_size=hosts, store=FakeStore())
        coded = QuantizedAllReduce(code)
        wrapper = {"parameters_to_ignore": (), "process_group": dist.group.WORLD, "bucket_bytes_cap": 0}
        wrapper |= {"device_type": "meta", "find_unused_parameters": False}
        coded.prepare_ddp_model(SimpleNamespace(module=model, **wrapper))
        with Operations() as seen:
            coded.reduce(bucket)
        results[hosts] = seen.total, 8 * coded.sent_bytes / (2 * (hosts - 1) / hosts) / len(buffer)
    return results


@pytest.mark.processes
@pytest.mark.parametrize(
    ("code", "budget", "most"), [("int4", 1000, 4.35), ("int2", 1000, 2.6), ("int1", 1000, 1.6)]
)
def test_eager_operations_stay_in_their_budget_for_any_number_of_hosts(code, budget, most):
    (results,) = run_among(["int4", "int2", "int1"], 1, counted, code)
    print(code, "operations and bits per parameter, by hosts:", results)
    operations, bits = zip(*results.values(), strict=True)
    # More hosts may have another tile shape, which takes fewer copies.
    assert 500 < min(operations) <= max(operations) == operations[0] <= budget
    assert min(bits) > QUANTIZED[code] and max(bits) < most
