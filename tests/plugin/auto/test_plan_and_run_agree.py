"""On seeded jobs, the plan, the run and its report agree, and the choice has no cliff."""

import random
from dataclasses import replace
from weakref import WeakSet

import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel

from hf_decentral import AccumAdam
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.planner.codec_costs import guess_transformer_shapes
from hf_decentral.job.planner.plan_settings import PlanSettings
from hf_decentral.job.planner.planning import choose_automatic, choose_gossip, plan, recommend_gossip
from hf_decentral.plugin.auto import TopologyChooser
from hf_decentral.plugin.report.auto_advice import AutoOffer
from hf_decentral.plugin.report.format_bits import FormatBits
from hf_decentral.plugin.running_job import add_step_time, read_job
from hf_decentral.plugin.stream_choice import AutoTopologyChoice
from hf_decentral.sync.gossip import averaged, decentralize
from hf_decentral.sync.handlers.state import Machines, RunState
from hf_decentral.sync.transport import InMemoryTransport, pinned
from hf_decentral.sync.transport.link_test import LinkBandwidth

SHAPES = guess_transformer_shapes(20e6)
PARAMS = [torch.empty(shape, device="meta", requires_grad=True) for shape in SHAPES]
NUMEL = sum(p.numel() for p in PARAMS)


def describe_twice(machines, bits, seconds=1.0, steps=0, round_trip=0.001, gpus=1):
    """Return a job as flags describe it, and as a run reads it from its state."""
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
    node = planned.merge_nodes()
    state = RunState(
        Machines([("", "")] * planned.workers, planned.hosts),
        link=LinkBandwidth(link, False),
        round_trip=round_trip,
        optimizer_types=[AccumAdam],
        planned_steps=steps,
    )
    running = read_job(state, [torch.optim.SGD(PARAMS)], range(machines))
    return planned, add_step_time(running, get_step_seconds(node))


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
def test_plan_run_and_report_agree(seed):
    flags, running = draw_job(seed)
    planned, chosen = plan(flags, steps=running.steps or None), recommend_gossip(running)
    [row] = [row for row in planned.rows if row.topology == "auto"]
    ratio = row.steps_to_same_loss
    assert chosen.codec == row.codec and f"Expect about {ratio:.2f} times" in chosen.why
    assert running.estimate_step_ratio(chosen.topology, chosen.codec) == ratio  # as the report asks
    seconds_to_loss = 2 * choose_automatic(running).loss_adjusted_step_seconds
    assert "about 2.0 times as soon" in AutoOffer(running).describe_gain(
        get_step_seconds(running), seconds_to_loss
    )
    bits = FormatBits({str(k): shape for k, shape in enumerate(SHAPES)}, flags.workers, flags.machines)
    for row in planned.rows:
        assert row.topology != "allreduce" or bits.get_step_ratio(row.codec) == row.steps_to_same_loss
    if flags.workers == flags.machines:  # a run describes a node of several GPUs as one worker
        work = replace(running.work, forward_share=flags.work.forward_share)  # a run assumes no overlap
        assert planned.recommendation.codec == choose_automatic(replace(running, work=work)).codec
    slower = plan(flags.stretched(link=1 / 0.95), steps=running.steps or None)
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


def test_offloaded_weights_are_averaged_at_the_speed_of_the_host(monkeypatch):
    monkeypatch.setattr("torch.get_num_threads", lambda: 1)
    _, on_gpu = describe_twice(2, bits=100)
    on_host = add_step_time(replace(on_gpu, is_offloaded=True), 1.0)
    assert on_host.work.combine_seconds == pytest.approx(60 * on_gpu.work.combine_seconds)
    assert get_step_seconds(on_host) == pytest.approx(1.0, rel=1e-4)


def test_gossip_that_does_not_fit_gives_way_to_the_stream():
    _, job = describe_twice(2, bits=100, gpus=2)
    assert choose_gossip(replace(job, spare_bytes=4 * NUMEL)).codec == "plain"
    chosen = recommend_gossip(replace(job, spare_bytes=3 * NUMEL))
    assert chosen.codec.startswith("stream(") and "would not fit in memory" in chosen.why


def test_auto_takes_split_only_where_it_fits():
    _, job = describe_twice(4, bits=4)
    assert choose_automatic(job).codec == "split"
    assert choose_automatic(replace(job, spare_bytes=NUMEL)).codec != "split"


def test_a_run_advises_fewer_than_4_bits_only_for_a_job_that_auto_would_send_so():
    _, job = describe_twice(4, bits=4)
    language_model = GPT2LMHeadModel(GPT2Config(n_layer=1, n_embd=8, n_head=1, vocab_size=8))
    for model, is_measured in ((language_model, True), (torch.nn.Linear(8, 8), False)):
        state = RunState(Machines(hosts=(0, 1)), trained_models=WeakSet([model]))
        running = read_job(state, [torch.optim.AdamW(model.parameters())], (0, 1))
        chosen = choose_automatic(replace(job, is_measured_below_4_bits=running.is_measured_below_4_bits))
        assert (chosen.codec == "split") == is_measured


@pytest.mark.parametrize(
    ("bits", "stream_ratio", "expected"),
    [(100, 1.02, "plain"), (25, 1.02, "bf16"), (14, 1.1, "bf16"), (14, 1.02, "stream"), (8, 1.1, "stream")],
)
def test_gossip_takes_more_steps_only_for_a_clear_gain(caplog, bits, stream_ratio, expected):
    ratios = {"gossip+plain": 1.0, "gossip+bf16": 1.0, "gossip": stream_ratio}
    chosen = recommend_gossip(replace(describe_twice(2, bits)[1], given_ratios=ratios))
    assert chosen.codec.startswith(expected)
    for can_save in (True, False):
        state = RunState(Machines(hosts=(0, 1)), saves_after_failure=can_save)
        chooser = TopologyChooser(resolve_settings({"topology": "auto"}, {}), 2, True, state)
        caplog.clear()
        with caplog.at_level("INFO", "hf_decentral"):
            chooser._set_chosen_topology(AutoTopologyChoice(chosen.topology, chosen.codec, chosen.why))
        assert ("no checkpoint when a machine fails" in caplog.text) == (expected != "stream" or not can_save)


def test_a_run_gives_the_ratio_that_the_plan_has_for_fine_tuning():
    flags, running = describe_twice(4, bits=100)
    [row] = [row for row in plan(flags, fine_tuning=True).rows if row.topology == "auto"]
    why = recommend_gossip(replace(running, is_fine_tuning=True)).why
    assert f"Expect about {row.steps_to_same_loss:.2f} times" in why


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
