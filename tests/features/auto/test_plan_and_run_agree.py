"""On seeded jobs, the plan and a run have the same step ratios, and the plan has no cliff."""

import random
from dataclasses import replace

import pytest
import torch

from hf_decentral import AccumAdam
from hf_decentral.features.auto.engine import Candidate
from hf_decentral.features.auto.gossip import GossipJob
from hf_decentral.features.auto.topology import TopologyChooser
from hf_decentral.features.report.format_bits import FormatBits
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.planner.codec_costs import guess_transformer_shapes
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.planning import choose_automatic, choose_gossip, plan, recommend_gossip
from hf_decentral.plugin.sync_config import build_sync_config
from hf_decentral.sync.gossip import averaged, decentralize
from hf_decentral.sync.handlers.base import SyncHandler
from hf_decentral.sync.handlers.state import Choice, Machines, RunState
from hf_decentral.sync.transport import InMemoryTransport, pinned
from hf_decentral.sync.transport.link_test import LinkBandwidth

SHAPES = guess_transformer_shapes(20e6)
PARAMS = [torch.empty(shape, device="meta", requires_grad=True) for shape in SHAPES]
NUMEL = sum(p.numel() for p in PARAMS)


def describe_twice(machines, bits, seconds=1.0, steps=0, round_trip=0.001, gpus=1):
    """Return a job as flags describe it, and the same with each node as one worker."""
    link = round(bits * NUMEL / seconds)
    flags = PlanSettings(
        params=f"{NUMEL / 1e6}M",
        hosts=machines,
        workers_per_host=gpus,
        link=f"{link / 1e3}kbit",
        round_trip=round_trip,
        step_seconds=seconds,
    )
    planned, _ = flags.load_cluster_profile()
    return planned, replace(planned, steps=steps).merge_nodes()


def get_step_seconds(job):
    return job.cluster.distribution.mean + job.work.local_seconds


def draw_job(seed):
    draw = random.Random(seed)
    return describe_twice(
        machines=draw.choice([2, 3, 4, 8]),
        bits=0.05 * 800 ** (draw.random() ** 0.5),
        seconds=draw.choice([0.1, 1.0, 5.0]),
        steps=draw.choice([0, 300, 5000, 500_000]),
        round_trip=draw.choice([1e-4, 0.02, 0.15]),
        gpus=draw.choice([1, 1, 2]),
    )


def get_recommended_seconds(planned):
    advice = planned.recommendation
    [row] = [row for row in planned.rows if (row.topology, row.codec) == (advice.topology, advice.codec)]
    return row.loss_adjusted_step_seconds


@pytest.mark.ci_cells("0", "1", "6")
@pytest.mark.parametrize("seed", range(10))
def test_plan_and_run_agree(seed):
    flags, nodes = draw_job(seed)
    planned = plan(flags, steps=nodes.steps or None)
    state = RunState(Machines([("", "")] * flags.workers, flags.hosts), planned_steps=nodes.steps)
    state.optimizer_types = [AccumAdam]
    running = GossipJob(
        state, [torch.optim.SGD(PARAMS)], range(flags.machines), lambda own: [own] * flags.workers
    )
    [row] = [row for row in planned.rows if row.topology == "auto"]
    assert recommend_gossip(nodes)[1] == row.codec
    assert running.describe(*recommend_gossip(nodes)).step_ratio == row.steps_to_same_loss
    bits = FormatBits({str(k): shape for k, shape in enumerate(SHAPES)}, flags.workers, flags.machines)
    for row in planned.rows:
        assert row.topology != "allreduce" or bits.get_step_ratio(row.codec) == row.steps_to_same_loss
    slower = plan(flags.stretched(link=1 / 0.95), steps=nodes.steps or None)
    assert get_recommended_seconds(slower) < 1.15 * get_recommended_seconds(planned)


@pytest.mark.ci_cells("10")
@pytest.mark.parametrize("seed", range(10, 14))
def test_a_slightly_slower_link_never_makes_the_choice_much_worse(seed):
    _, job = draw_job(seed)
    link = f"{64 * NUMEL / get_step_seconds(job) / 1e6}mbit"
    job = replace(job, cluster=replace(job.cluster, link=link))
    before = choose_gossip(job)
    for step in range(1, 50):  # from 64 to 5 bits, where the method changes
        after = choose_gossip(job.stretched(link=0.95**-step))
        assert after.loss_adjusted_step_seconds < 1.15 * before.loss_adjusted_step_seconds
        before = after
    assert before.is_streamed


def test_weights_that_arrive_a_little_late_are_sent_in_bf16_and_not_streamed():
    _, job = describe_twice(4, bits=32 * 0.85 / 1.09, seconds=0.85)
    assert choose_gossip(job).codec == "bf16"


def test_gossip_that_does_not_fit_gives_way_to_the_stream():
    _, job = describe_twice(2, bits=100, gpus=2)
    assert choose_gossip(replace(job, spare_bytes=4 * NUMEL)).codec == "plain"
    assert choose_gossip(replace(job, spare_bytes=3 * NUMEL)).is_streamed


def test_auto_takes_split_only_where_it_fits():
    _, job = describe_twice(4, bits=4)
    assert choose_automatic(job).codec == "split"
    assert choose_automatic(replace(job, spare_bytes=NUMEL)).codec != "split"


@pytest.mark.parametrize(
    ("bits", "stream_ratio", "expected"),
    [(100, 1.02, "plain"), (25, 1.02, "bf16"), (14, 1.1, "bf16"), (14, 1.02, "stream"), (8, 1.1, "stream")],
)
def test_gossip_takes_more_steps_only_for_a_clear_gain(caplog, bits, stream_ratio, expected):
    ratios = {"gossip+plain": 1.0, "gossip+bf16": 1.0, "gossip": stream_ratio}
    chosen = recommend_gossip(replace(describe_twice(2, bits)[1], given_ratios=ratios))
    assert chosen[1].startswith(expected)
    for can_save in (True, False):
        settings = resolve_settings({"topology": "auto"}, {})
        handler = SyncHandler(build_sync_config(settings, 2))
        handler.state = RunState(Machines(hosts=(0, 1)), saves_after_failure=can_save)
        chooser = TopologyChooser(settings, handler, True)
        caplog.clear()
        with caplog.at_level("INFO", "hf_decentral"):
            chooser.switch(Candidate(*chosen))
            chooser.publish(Choice(chosen[1], 1.0, topology=chosen[0]), LinkBandwidth(1e6, False))
        assert ("no checkpoint when a machine fails" in caplog.text) == (expected != "stream" or not can_save)


def test_where_no_gossip_fits_the_plan_shows_the_smallest_as_a_run_would_take_it():
    assert choose_gossip(replace(describe_twice(2, bits=100)[1], spare_bytes=-1.0)).is_streamed


def test_bf16_gossip_keeps_updates_below_its_resolution():
    """``auto`` counts bf16 as plain gossip, also at the learning rates of fine-tuning."""
    start = torch.linspace(1.0, 1.9, 64)
    weights = torch.nn.Parameter(start.repeat(2, 1))
    optimizer = decentralize(
        torch.optim.SGD([weights], 2e-5), topology="aer", averaging="bf16", transport=InMemoryTransport(2)
    )
    for _ in range(100):
        weights.grad = torch.tensor([[2.0], [0.0]]).repeat(1, 64)
        optimizer.step()
    with averaged(torch.nn.ParameterList([weights])):
        torch.testing.assert_close(start - weights[0], torch.full((64,), 100 * 2e-5), rtol=0.01, atol=0)


def test_spare_memory_is_a_share_of_what_the_container_has_left(monkeypatch, tmp_path):
    (tmp_path / "memory.max").write_text("5000")
    (tmp_path / "memory.stat").write_text("anon 1000")
    monkeypatch.setattr(pinned, "_CGROUP", tmp_path)
    assert pinned.read_spare_bytes(torch.device("cpu"), host_processes=2) == pytest.approx(0.9 * 2000)
