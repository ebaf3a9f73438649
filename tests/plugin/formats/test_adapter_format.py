"""PEFT's adapters below 4 bits, wherever formats run, and when ``auto`` takes them there."""

import io
import re
from contextlib import redirect_stderr
from unittest.mock import patch

import pytest
import torch
from peft import AdaLoraConfig, LoHaConfig, LoraConfig, get_peft_model
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

from benchmarks.simulated_all_reduce import SimulatedAllReduce
from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments, QuantizedAllReduce
from hf_decentral.features.auto.formats import FormatChooser
from hf_decentral.features.auto.rule import Chooser
from hf_decentral.features.auto.watch import Step
from hf_decentral.features.report.format_bits import FormatBits
from hf_decentral.job.planner.ranking import Cost, choose_method
from hf_decentral.job.planner.step_ratios import (
    Training,
    estimate_format_ratio,
)
from hf_decentral.plugin import lifecycle
from hf_decentral.sync.allreduce.buckets import get_trainable_shapes
from hf_decentral.sync.allreduce.look_ahead import PENDING
from hf_decentral.sync.allreduce.low_bit_rule import RunConditions, are_known_optimizers
from hf_decentral.sync.allreduce.mean import HostMean
from hf_decentral.sync.codecs.gradients.adapters import find_adapter_rank, is_measured_adapter
from hf_decentral.sync.codecs.gradients.narrow_format import NarrowFormat
from hf_decentral.sync.handlers.state import RunState
from hf_decentral.sync.transport.link_test import LinkBandwidth
from tests.features.auto.links import long_steps
from tests.features.elastic import hosts as elastic_hosts
from tests.features.elastic.launched import as_launched, meet
from tests.processes import run
from tests.trainer import runs

SLOW, FAST = 1e3, 1e13  # bits per second
VARIANTS = {
    "lora": {},
    "bf16": {},
    "unused": {},
    "dora": {"use_dora": True},
    "modules_to_save": {"modules_to_save": ["wpe"]},
    "mixed ranks": {"rank_pattern": {"c_attn": 8, "c_fc": 72}},
}


def make_model(variant="lora"):
    if variant == "adalora":
        config = AdaLoraConfig(init_r=16, total_step=100, target_modules="all-linear", fan_in_fan_out=True)
        return get_peft_model(runs.model(n_embd=256), config)
    config = LoraConfig(
        r=16, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True, **VARIANTS[variant]
    )
    model = get_peft_model(runs.model(n_embd=256, n_positions=128), config)
    if variant == "unused":
        model.add_adapter("idle", config)
        for name, p in model.named_parameters():
            p.requires_grad_("lora_" in name)
    return model.bfloat16() if variant == "bf16" else model


def join_trained(model):
    trained = (p.detach() for p in model.parameters() if p.requires_grad)
    return torch.cat([getattr(p, "full_tensor", p.float)().flatten() for p in trained])


def train_by_hand(model, rank, workers, steps=12):
    """Return the loss of the first and the last step."""
    optimizer, losses = torch.optim.AdamW([p for p in model.parameters() if p.requires_grad], 2e-3), []
    for _ in range(steps):
        optimizer.zero_grad()
        losses.append(model(**runs.Rows()[rank::workers]).loss)
        losses[-1].backward()
        optimizer.step()
    return float(losses[0].detach()), float(losses[-1].detach())


def has_narrow_chunks(reducer):
    chunks = [chunk for unit in reducer._mean.reducers.values() for chunk in unit.chunks]
    return any(isinstance(chunk.format, NarrowFormat) for chunk in chunks)


def train_variants(rank, hosts, variants):
    results = []
    for variant in variants:
        losses = []
        for averaging, steps in (None, 5), ("subbit", 12):  # without noise, its lag shows most
            model = DistributedDataParallel(make_model(variant), find_unused_parameters=variant == "unused")
            if averaging:
                (reducer := QuantizedAllReduce(averaging, hosts)).attach(model)
            losses.append(train_by_hand(model, rank, len(hosts), steps))
        (first, exact), (_, ours) = losses
        assert has_narrow_chunks(reducer) and ours < exact < first - 0.3, (variant, losses)
        assert not any(p.any() for name, p in model.named_parameters() if "lora_B.idle" in name)
        results.append(join_trained(model))
        reducer.close()
    return torch.cat(results)


def train_on_the_idle_link(rank, hosts):
    """Return the weights, and the mean gradients of a step with those that the simulator has for it."""
    model = DistributedDataParallel(make_model())
    (reducer := QuantizedAllReduce("subbit-idle", hosts)).attach(model)
    trained = {name: p for name, p in model.module.named_parameters() if p.requires_grad}
    stacked = {name: p.new_empty(len(hosts), *p.shape) for name, p in trained.items()}
    simulator = SimulatedAllReduce("subbit-idle", stacked.items())
    optimizer = torch.optim.AdamW(trained.values(), 2e-3)
    is_simulated = len(set(hosts)) == len(hosts)  # the simulator has one worker on each host
    for step in range(4):
        if is_simulated:
            for worker in range(len(hosts)):
                loss = model.module(**runs.Rows()[worker :: len(hosts)]).loss
                gradients = torch.autograd.grad(loss, [*trained.values()])
                torch._foreach_copy_([own[worker] for own in stacked.values()], gradients)
            simulator.reduce_(stacked)
        if (rank + step) % 2:  # the others send it with the backward pass
            reducer.send_residuals()
        optimizer.zero_grad()
        model(**runs.Rows()[rank :: len(hosts)]).loss.backward()
        assert not is_simulated or all(p.grad.equal(stacked[name][0]) for name, p in trained.items())
        optimizer.step()
    return join_trained(model)


def train_on_hosts(rank, hosts, variants):
    return {"variants": train_variants(rank, hosts, variants), "idle": train_on_the_idle_link(rank, hosts)}


@pytest.fixture(
    scope="module",
    params=[
        ((0, 1), list(VARIANTS)),
        pytest.param(((0, 1, 2), ["dora"]), marks=pytest.mark.exhaustive),
        pytest.param(((0, 0, 1, 1), ["mixed ranks"]), marks=pytest.mark.exhaustive),
    ],
    ids=["two hosts", "three hosts", "two hosts of two"],
)
def replicas(request):
    hosts, variants = request.param
    return run(len(hosts), train_on_hosts, hosts, variants, timeout=240)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_all_kinds_of_adapters_learn_and_replicas_stay_equal(replicas):
    assert all(torch.equal(replicas[0]["variants"], own["variants"]) for own in replicas[1:])


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_idle_link_gives_the_simulators_means_whenever_a_worker_starts_it(replicas):
    assert all(torch.equal(replicas[0]["idle"], own["idle"]) for own in replicas[1:])


def train_in_eight_bits(rank, folder):
    def train(model, name, resume=None):
        how = {"topology": "allreduce", "averaging": "subbit", "hosts": "1,1", "optim": "adamw_bnb_8bit"}
        how |= {"max_steps": 4, "save_strategy": "steps", "save_steps": 2}
        args = DecentralizedTrainingArguments(**runs.settings(f"{folder}/{name}", **how))
        trainer = DecentralizedTrainer(model, args, train_dataset=runs.Rows())
        trainer.train(resume_from_checkpoint=resume)
        return join_trained(model), {PENDING in state for state in trainer.optimizer.state.values()}

    whole, looks_ahead = train(make_model(), "whole")
    resumed, _ = train(make_model(), "resumed", f"{folder}/whole/checkpoint-2")
    assert looks_ahead == {True} and torch.equal(whole, resumed)
    assert train(runs.model(), "all weights")[1] == {False}


@pytest.mark.exhaustive
@pytest.mark.processes
def test_an_adapter_looks_ahead_under_8_bit_adamw_and_resumes_exactly(tmp_path):
    run(2, train_in_eight_bits, tmp_path)


def train_sharded(rank):
    model, mesh = make_model(), init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    fully_shard(model.transformer.h[0], mesh=mesh["shard"])
    fully_shard(model, mesh=mesh["shard"])
    (reducer := QuantizedAllReduce("auto", mesh=mesh["replicate"])).attach(model)
    reducer._mean.get_conditions = lambda: RunConditions(LinkBandwidth(SLOW, False), has_known_optimizer=True)
    first, last = train_by_hand(model, rank, 4)
    assert reducer._mean.chosen == "subbit" and has_narrow_chunks(reducer) and last < first - 0.3
    reducer.set_format("subbit-idle")
    assert train_by_hand(model, rank, 4, steps=4)[1] < last
    return join_trained(model)


@pytest.mark.exhaustive
@pytest.mark.processes
def test_auto_sends_the_shards_of_fsdp2_below_four_bits():
    first, *others = run(4, train_sharded)
    assert all(torch.equal(first, own) for own in others)


def train(folder, rate, resume=None, variant="lora", is_lower_bound=False, **changed):
    """Return a finished Trainer, and what it printed."""
    how = {"topology": "allreduce", "averaging": "auto", "max_steps": 8, "learning_rate": 1e-3} | changed
    args = DecentralizedTrainingArguments(**runs.settings(folder, **how))
    trainer = DecentralizedTrainer(make_model(variant), args, train_dataset=runs.Rows())
    with (
        patch.object(lifecycle, "measure_link_bandwidth", lambda *_: LinkBandwidth(rate, is_lower_bound)),
        redirect_stderr(io.StringIO()) as output,
    ):
        trainer.train(resume_from_checkpoint=resume)
    return trainer, output.getvalue()


@long_steps()
def choose_and_resume(rank, folder):
    slow = SLOW / 1e4  # for steps of 100 s
    whole, printed = train(f"{folder}/whole", slow, hosts="1,1", save_strategy="steps", save_steps=6)
    assert whole.plugin.handler.state.chosen_formats == ["subbit"]
    if rank == 0:
        bits = 8 * whole.plugin.sent_bytes / 8 / len(join_trained(whole.model))  # no step was in int4
        assert 0.55 < bits < 0.65
        assert re.search(r"auto chose subbit: .* The same loss takes about [\d.]+ times the steps", printed)
        assert "expect All-Reduce's loss after" in printed and "smaller --averaging" not in printed
    resumed, _ = train(f"{folder}/resumed", slow, f"{folder}/whole/checkpoint-6", hosts="1,1")
    assert torch.equal(join_trained(resumed.model), join_trained(whole.model))
    assert all(state[PENDING].any() for state in whole.optimizer.state.values())  # as if it were named
    chosen = []
    for rate, changed in (
        (slow, {"optim": "adamw_bnb_8bit"}),
        (slow, {"optim": "adafactor"}),
        (slow, {"variant": "modules_to_save"}),
        (FAST, {}),
        (slow, {"adam_beta1": 0.5}),
    ):
        trainer, printed = train(folder, rate, hosts="1,1", max_steps=5, **changed)
        chosen += trainer.plugin.handler.state.chosen_formats
        looks_ahead = any(PENDING in state for state in trainer.optimizer.state.values())
        assert looks_ahead == (chosen[-1] == "subbit")
    assert chosen[:3] == ["subbit", "int4", "int4"] and chosen[3] in ("plain", "bf16", "int8", "int4")
    assert chosen[4] == "int4"
    trainer, printed = train(folder, slow, variant="adalora", hosts="1,1", max_steps=6)
    assert trainer.plugin.handler.state.chosen_formats == ["int4"]
    assert rank or "not measured for this kind of adapter" in printed


def choose_the_idle_link(rank, folder):
    starts, send = [], HostMean.send_residuals

    def hide_the_second_message(chooser, is_exact):
        return Step(1e9, 0.0) if chooser._current.averaging == "subbit-idle" else Step(5e9, 4e9)

    def list_smallest(chooser, compute, bandwidth):
        return [chooser._read_gradients().describe(name) for name in ("subbit-idle", "subbit")]

    how = {"hosts": "1,1", "gradient_accumulation_steps": 2, "save_strategy": "steps", "save_steps": 6}
    with (
        long_steps(),
        patch.object(Chooser, "_read_step", hide_the_second_message),
        patch.object(FormatChooser, "list_candidates", list_smallest),
        patch.object(
            HostMean, "send_residuals", lambda *a: starts.append(torch.is_grad_enabled()) or send(*a)
        ),
    ):
        whole, printed = train(f"{folder}/whole", SLOW, **how)
    assert whole.plugin.handler.state.chosen_formats == ["subbit-idle"]
    assert starts[-3:] == [True, True, False]  # both forward passes, and then the backward pass
    assert rank or re.search(r"auto chose subbit-idle: .* 1.09 times", printed)
    assert whole.plugin.handler.state.planned_steps == 8  # a long run has 1.04
    resumed, _ = train(f"{folder}/resumed", SLOW, f"{folder}/whole/checkpoint-6", **how)
    assert torch.equal(join_trained(resumed.model), join_trained(whole.model))


@pytest.mark.processes
def test_auto_uses_an_idle_link_from_a_steps_first_pass_on_and_resumes_exactly(tmp_path):
    run(2, choose_the_idle_link, str(tmp_path))


def report_with_each_optimizer(rank, folder):
    how = {"hosts": "1,1", "averaging": "subbit", "max_steps": 3}
    on_one_computer = train(folder, 1e9, is_lower_bound=True, **how)[1]  # as on idle cores
    reports = [train(folder, 1.0, optim=optim, **how)[1] for optim in ("adamw_torch", "adafactor")]
    return on_one_computer, *reports


@pytest.mark.processes
def test_the_report_has_a_step_ratio_only_for_a_measured_optimizer(tmp_path):
    on_one_computer, measured, unmeasured = run(2, report_with_each_optimizer, str(tmp_path))[0]
    assert "not measured" in on_one_computer and "as fast" not in on_one_computer
    assert re.search(r"as fast as plain DDP to the same loss.*\n  loss .* times the steps", measured)
    assert "times as fast as plain DDP" in unmeasured and "same loss" not in unmeasured


@pytest.mark.exhaustive
@pytest.mark.processes
def test_auto_goes_below_four_bits_only_where_that_was_measured_and_pays(tmp_path):
    run(2, choose_and_resume, str(tmp_path))


@long_steps()
def train_under_a_lighthouse(rank, store, folder):
    as_launched(rank, store)
    measured = RunState.get_run_conditions
    link = LinkBandwidth(SLOW / 1e4, False)  # for steps of 100 s
    with patch.object(RunState, "get_run_conditions", lambda state: measured(state)._replace(link=link)):
        trainer, _ = train(f"{folder}/{rank}", SLOW)
    assert trainer.plugin.handler.state.chosen_formats == ["subbit"]
    meet(rank, store, "trained")
    return join_trained(trainer.model)


def train_named_format_under_a_lighthouse(rank, store, folder):
    as_launched(rank, store)
    trainer, _ = train(f"{folder}/{rank}", SLOW, averaging="subbit-idle", max_steps=3)
    meet(rank, store, "trained")
    return join_trained(trainer.model)


@pytest.mark.exhaustive
@pytest.mark.python313
@pytest.mark.processes
def test_elastic_hosts_can_be_told_to_send_twice(tmp_path):
    first, second = elastic_hosts.run(2, train_named_format_under_a_lighthouse, str(tmp_path))
    assert torch.equal(first, second) and not torch.equal(first, join_trained(make_model()))


@pytest.mark.python313
@pytest.mark.processes
def test_elastic_hosts_begin_and_stay_below_four_bits(tmp_path):
    first, second = elastic_hosts.run(2, train_under_a_lighthouse, str(tmp_path))
    assert torch.equal(first, second) and not torch.equal(first, join_trained(make_model()))


@pytest.mark.parametrize(
    ("lower", "rank", "expected"),
    [
        ((9.5, 9.2, 9.0), 16, "int4"),  # 10 % faster, but not with its further steps
        ((8.0, 6.5, 5.0), 16, "int1"),  # subbit is sooner, but not enough for its further steps
        ((8.0, 7.0, 5.0), 16, "subbit"),
        ((5.0, 5.0, 5.0), 16, "int2"),
        ((8.0, 5.1, 5.0), 8, "int1"),
    ],
)
def test_the_choice_counts_the_further_steps(lower, rank, expected):
    seconds = {"int8": 20.0, "int4": 10.0} | dict(zip(("int2", "int1", "subbit"), lower, strict=True))
    assert choose_format(seconds, Training(rank=rank)) == expected


def choose_format(seconds, training):
    return choose_method(
        {name: Cost(x, estimate_format_ratio(training, name)) for name, x in seconds.items()}
    )


def test_an_unmeasured_kind_and_a_short_run_must_save_more():
    seconds = {"int4": 10.0, "subbit": 7.1}
    assert choose_format(seconds, Training(rank=16, steps=1000)) == "subbit"
    assert choose_format(seconds, Training(rank=16, steps=10)) == "int4"
    assert choose_format(seconds, Training(rank=16, is_known_adapter=False)) == "int4"
    assert choose_format(seconds | {"int4": 20.0}, Training(rank=16, is_known_adapter=False)) == "subbit"
    assert (
        estimate_format_ratio(Training(rank=16, steps=60), "subbit")
        == estimate_format_ratio(Training(rank=16), "subbit")
        == 1.15
    )
    assert estimate_format_ratio(Training(rank=16, steps=10, is_known_adapter=False), "int4") == 1


def test_unmeasured_kinds_have_a_higher_step_ratio_in_the_report():
    def adapt(config, layer, *sizes):
        layers = torch.nn.Sequential(*(layer(256, 256, *sizes) for _ in range(4)))
        return get_trainable_shapes(get_peft_model(layers, config(r=16, target_modules=r"\d")))

    def adapt_end(name):
        model = runs.model(n_embd=256, tie_word_embeddings=False)
        # One LoraConfig suits either GPT-2's transposed Conv1D or a Linear, as the head is.
        model.transformer.h[0].attn.c_attn = torch.nn.Linear(256, 768)
        return get_trainable_shapes(
            get_peft_model(model, LoraConfig(r=16, target_modules=["h.0.attn.c_attn", name]))
        )

    lora, dora, adalora = (get_trainable_shapes(make_model(name)) for name in ("lora", "dora", "adalora"))
    without_peft = {str(k): shape for k, shape in enumerate(lora.values())}
    for shapes in lora, dora, without_peft:
        assert FormatBits(shapes, 2).get_step_ratio("subbit") == 1.15
    frozen_a = {name: shape for name, shape in lora.items() if "lora_B" in name}
    with_head = lora | {"score.modules_to_save.default.weight": (8, 256)}
    loha, convolutions = adapt(LoHaConfig, torch.nn.Linear), adapt(LoraConfig, torch.nn.Conv2d, 3)
    ends = [adapt_end("wte"), adapt_end("lm_head")]
    for shapes in adalora, frozen_a, with_head, loha, convolutions, *ends:
        assert find_adapter_rank(shapes) == 16 and not is_measured_adapter(shapes)
        assert FormatBits(shapes, 2).get_step_ratio("subbit") > 1.15  # as auto assumes


def test_only_measured_optimizers_count():
    class Own(torch.optim.AdamW):
        pass

    assert are_known_optimizers([torch.optim.AdamW, torch.optim.Adam])
    assert not any(map(are_known_optimizers, ([], [Own], [torch.optim.AdamW, torch.optim.SGD])))
