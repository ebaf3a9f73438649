"""Count the host waits in a step of pretrain_gpt2.py, in the paper's fp16, under DDP and under gossip."""

import sys

from hf_decentral.sync.allreduce.reducer.owners import find_synchronizer
from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
from tests.scripts import launches
from tests.virtual_gpu import events


def list_waits(run) -> list[str]:
    for _ in range(7):
        gpt2.train_step(run)
    return [event for event in events.steps[-2].elements() if event.startswith("sync")]


def build_run(topology: str):
    flags = ["--mixed_precision=fp16", "--bias=false", f"--output_dir={sys.argv[1]}/{topology}"]
    flags += [*launches.SMALL, f"--topology={topology}"]
    return gpt2.build_run(parse_flags_and_recipe(gpt2.Settings, flags))


if __name__ == "__main__":
    gpt2 = launches.script()
    baseline = build_run("allreduce")
    assert list_waits(baseline) == []
    assert find_synchronizer(baseline.model) is None
    assert len(baseline.model.reducer._get_zeros_like_grad_buckets()[0].parameters()) > 1
    # Gossip itself may wait, to learn of an overflow.
    waits = list_waits(build_run("complete"))
    assert all("/gossip/" in wait or "/replicas/" in wait for wait in waits), waits
