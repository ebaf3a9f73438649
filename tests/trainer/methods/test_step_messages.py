"""A Trainer's step overlaps as the benchmark's does, and waits for no ring of all workers."""

import pytest
import torch
import torch.distributed as dist
from torch.profiler import ProfilerActivity, profile

from hf_decentral.errors import PeerLost
from tests.processes import run
from tests.trainer.runs import Rows, stock, trainer

pytestmark = pytest.mark.processes
QUANTIZED = {"topology": "allreduce", "averaging": "int4", "max_steps": 1, "hosts": "1,1,1"}


def _bucket_mb(model):
    """The size that the reducer uses; the wrapper's attribute is raised for torch.compile."""
    return model._get_ddp_logging_data()["bucket_cap_bytes"] / 2**20


def _observe(rank, folder):
    ours, chosen = trainer(folder, **QUANTIZED), trainer(folder, ddp_bucket_cap_mb=7, **QUANTIZED)
    halved = trainer(folder, **QUANTIZED | {"averaging": "bf16"})
    together = trainer(folder, **QUANTIZED | {"hosts": "1"})
    for each in (ours, halved, chosen, together):
        each.train()
    batches, cpu = [Rows()[: rank + 1], Rows()[5:7]], torch.device("cpu")
    with profile(activities=[ProfilerActivity.CPU]) as recorded:
        tokens = ours.get_batch_samples(iter(batches), 2, cpu)[1]
        ranks = ours.plugin.gather(rank)
    return {
        "buckets": [_bucket_mb(each.model_wrapped) for each in (ours, halved, chosen, together)],
        "tokens": (tokens, stock(folder).get_batch_samples(iter(batches), 2, cpu)[1]),
        "ranks": ranks,
        "collectives": [event.name for event in recorded.events() if event.name.startswith("c10d::")],
    }


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    return run(3, _observe, str(tmp_path_factory.mktemp("run")))


def test_buckets_are_small_between_hosts_unless_the_user_chose_a_size(workers):
    assert [worker["buckets"] for worker in workers] == [[0.25, 1, 7, 25]] * 3


def test_token_counts_and_small_values_go_directly_to_every_worker(workers):
    for worker in workers:
        torch.testing.assert_close(*worker["tokens"], rtol=0, atol=0)
        assert worker["ranks"] == [0, 1, 2]
        assert worker["collectives"] == ["c10d::send"] * 4


def _stalled(rank, folder):
    own = trainer(folder, comm_timeout=8, **QUANTIZED)
    own.train()
    store = dist.distributed_c10d._get_default_store()
    if rank:
        store.wait(["gave up"])  # its data loader hangs
        return None
    with pytest.raises(PeerLost, match="of 8 s") as lost:
        own.get_batch_samples(iter([Rows()[:2]]), 1, torch.device("cpu"))
    store.set("gave up", "")
    return lost.value.workers


def test_the_token_count_has_the_deadline(tmp_path):
    assert run(3, _stalled, str(tmp_path))[0] == (1, 2)
