"""A Trainer's step overlaps as the benchmark's does, and waits for no ring of all workers."""

import pytest
import torch
from torch.profiler import ProfilerActivity, profile

from tests.processes import run
from tests.trainer.runs import Rows, stock, trainer

pytestmark = pytest.mark.processes
QUANTIZED = {"topology": "allreduce", "averaging": "int4", "max_steps": 1}


def _observe(rank, folder):
    ours, chosen = trainer(folder, **QUANTIZED), trainer(folder, ddp_bucket_cap_mb=7, **QUANTIZED)
    halved = trainer(folder, **QUANTIZED | {"averaging": "bf16"})
    for each in (ours, halved, chosen):
        each.train()
    batches, cpu = [Rows()[: rank + 1], Rows()[5:7]], torch.device("cpu")
    with profile(activities=[ProfilerActivity.CPU]) as recorded:
        tokens = ours.get_batch_samples(iter(batches), 2, cpu)[1]
        ranks = ours.plugin.gather(rank)
    return {
        "buckets": [each.model_wrapped.bucket_bytes_cap / 2**20 for each in (ours, halved, chosen)],
        "tokens": (tokens, stock(folder).get_batch_samples(iter(batches), 2, cpu)[1]),
        "ranks": ranks,
        "collectives": [event.name for event in recorded.events() if event.name.startswith("c10d::")],
    }


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    return run(3, _observe, str(tmp_path_factory.mktemp("run")))


def test_buckets_are_small_unless_the_user_chose_a_size(workers):
    assert [worker["buckets"] for worker in workers] == [[0.25, 1, 7]] * 3


def test_token_counts_and_small_values_go_directly_to_every_worker(workers):
    for worker in workers:
        torch.testing.assert_close(*worker["tokens"], rtol=0, atol=0)
        assert worker["ranks"] == [0, 1, 2]
        assert worker["collectives"] == ["c10d::alltoall_base_"] * 2
