"""Blocks of steps in real processes: what is counted, and that both ways of keeping models give it."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
import torch.distributed as dist

from hf_decentral.tools.bench.measure import BenchmarkRunner, MeanStepMeasurement
from hf_decentral.tools.bench.models import WorkerContext
from hf_decentral.tools.bench.settings import BenchmarkSettings
from tests.processes import run

pytestmark = pytest.mark.processes

PARAMETER_BYTES = 100_000
SETTINGS = BenchmarkSettings(
    step_seconds=4e-3, parameter_bytes=PARAMETER_BYTES, steps=2, warmup=1, slow_worker="1=3",
    variants="ddp,ddp_tuned,ring,decent_dp:ring",
)  # fmt: skip
BLOCKS = 2


def benched(
    rank: int, workers: int, keep: bool
) -> tuple[dict[str, list[MeanStepMeasurement]], dict, dict, int]:
    bench = BenchmarkRunner(SETTINGS, WorkerContext(rank, workers, machine=workers))
    if not keep:
        bench._all_models_fit_in_memory = lambda: False  # type: ignore[method-assign]
    bench.tune_ddp_bucket_size()
    bench.measure_memory()
    for number in range(BLOCKS):
        bench.time_all_variants_once(number)
    result = bench.results
    return (
        {name: item.samples for name, item in result.items()},
        {name: item.notes for name, item in result.items()},
        bench.left_out,
        len(bench._trainees),
    )


@pytest.mark.parametrize("keep", [True, False], ids=["kept", "built for each block"])
def test_blocks_of_two_workers(keep: bool):
    for worker, (samples, notes, left_out, saved) in enumerate(run(2, benched, 2, keep)):
        assert not left_out
        assert list(samples) == ["none", "ddp", "ddp_tuned", "ring", "decent_dp:ring"]
        assert saved == (len(samples) if keep else 0)
        for name, blocks in samples.items():
            assert len(blocks) == BLOCKS
            # who sleeps longer on purpose is never faster than that
            assert all(each.seconds >= 0.004 * (3 if worker == 1 else 1) for each in blocks), name
            assert all((each.waited_seconds is None) == (name != "ring") for each in blocks), name
            sent = [each.sent_bytes for each in blocks]
            if name == "none":
                assert max(sent) < 5_000
            else:
                assert min(sent) > 0.97 * PARAMETER_BYTES, name
            if name == "ring":
                assert max(sent) < 1.1 * PARAMETER_BYTES
        assert set(notes["ddp_tuned"]["tried_seconds"]) == {"default", "1mb", "4mb", "10mb"}
        best = min(notes["ddp_tuned"]["tried_seconds"].items(), key=lambda each: each[1])
        assert notes["ddp_tuned"]["bucket"] == best[0]


def test_a_failing_third_party_variant_is_skipped_on_all_workers():
    # A ring of theirs needs an even number of workers.
    for samples, _, left_out, _ in run(3, benched, 3, True):
        assert list(left_out) == ["decent_dp:ring"]
        assert "decent_dp:ring" not in samples
        assert all(math.isfinite(block.seconds) for blocks in samples.values() for block in blocks)


def closed(rank: int):
    settings = replace(SETTINGS, variants="ring,allreduce+int4", model="gpt2-nano", shapes="real")
    bench = BenchmarkRunner(settings, WorkerContext(rank, 2, machine=2))
    bench.measure_memory()
    bench.close()
    bench.time_all_variants_once(0)  # on fresh models
    return len(dist.distributed_c10d._world.pg_map), bench.results["allreduce+int4"].samples[0]


def test_our_variants_leave_no_groups_and_all_reduce_reports_its_waiting():
    for groups, sample in run(2, closed):
        assert groups == 1
        assert sample.waited_seconds > 0
