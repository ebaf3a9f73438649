"""``averaging="auto"``: what it chooses, that all workers agree, and that a resume keeps the choice."""

import io
from contextlib import redirect_stderr
from unittest.mock import patch

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from hf_decentral import QuantizedAllReduce
from hf_decentral.errors import PeerLost, SettingsError
from hf_decentral.features.auto.rule import Chooser
from hf_decentral.job.checkpoint.folder import read_manifest
from hf_decentral.job.config.sources import resolve_settings
from hf_decentral.job.planner.ranking import Cost, choose_method
from tests.features.auto.links import measured_link
from tests.features.elastic import hosts as elastic_hosts
from tests.features.elastic.launched import as_launched, meet
from tests.plugin import loops
from tests.plugin.wide_models import SWITCH, continued, wide_mlp
from tests.processes import run
from tests.sync.allreduce.callers import SIDE, make_caller
from tests.sync.allreduce.given_gradients import noise
from tests.trainer import runs
from tests.trainer.sharded_runs import weights

takes_the_most_exact = patch.object(Chooser, "_hardly_waits", lambda *_: True)


def test_the_most_exact_format_within_five_percent_is_taken():
    seconds = {"int4": 1.0, "int8": 1.01, "bf16": 1.049, "plain": 1.051}
    assert choose_method({name: Cost(seconds[name], 1.0) for name in reversed(seconds)}) == "bf16"


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (Cost(0.9, 1.03), "other"),
        (Cost(0.94, 1.03), "exact"),
        (Cost(0.7, 1.25), "exact"),  # it is sooner at the same loss, but not 1.2 times
        (Cost(0.66, 1.25), "other"),
        (Cost(0.1, 1.0, fits_memory=False), "exact"),
    ],
)
def test_a_method_that_needs_more_steps_must_gain_more(other, expected):
    assert choose_method({"exact": Cost(1.0, 1.0), "other": other}) == expected


def test_a_method_that_trains_badly_does_not_win_where_none_fits():
    costs = {"exact": Cost(1.0, 1.0, fits_memory=False), "drifting": Cost(0.1, 1.3, False, trains_well=False)}
    assert choose_method(costs) == "exact"


@given(st.lists(st.tuples(st.floats(0.01, 100), st.floats(1, 3)), max_size=6), st.floats(0.01, 100))
def test_no_method_is_much_sooner_than_the_chosen_one_which_is_never_later_than_plain(others, plain):
    costs = dict(enumerate([Cost(plain, 1.0), *(Cost(*other) for other in others)]))
    chosen = costs[choose_method(costs)]
    assert chosen.seconds_to_loss <= 1.2 * min(cost.seconds_to_loss for cost in costs.values()) + 1e-9
    assert chosen.seconds_to_loss <= plain
    assert chosen.step_ratio <= 1.05 or 1.2 * chosen.seconds_to_loss <= plain + 1e-9


def test_it_implies_all_reduce_and_gossip_refuses_it():
    assert resolve_settings({"averaging": "auto"}, {}).topology == "allreduce"
    assert resolve_settings({"topology": SWITCH, "averaging": "auto"}, {}).strategy.gossip_averaging == "int4"
    for wrong in ({"topology": "ring"}, {"averaging": "auto(2)"}, {"averaging": "auto; *.bias: own"}):
        with pytest.raises(SettingsError, match="auto"):
            resolve_settings({"averaging": "auto"} | wrong, {})


# By the steps in which the link carries plain gradients.
LINKS = {0.001: "plain", 0.12: "bf16", 0.25: "int8", 20: "int4"}


def choose_on_links(rank, hosts, kinds):
    choices = []
    gradients = [noise(step, len(hosts), SIDE, SIDE) for step in range(12)]
    for kind in kinds:
        mean, average = make_caller(kind, "auto", hosts)
        for sending_steps in LINKS:
            mean.load_state_dict({})
            with measured_link(sending_steps), redirect_stderr(io.StringIO()) as output:
                for gradient in gradients:
                    average(gradient[rank])
            if rank == 0:
                (line,) = output.getvalue().splitlines()
                assert f"chose {mean.averaging}" in line
                assert ("not measured for an unknown optimizer" in line) == (sending_steps == 20)
            choices.append(mean.averaging)
    model = DistributedDataParallel(nn.Linear(SIDE, SIDE, dtype=torch.bfloat16))
    (reducer := QuantizedAllReduce("auto", hosts)).attach(model)
    with measured_link(0.001):
        for _ in range(8):
            model(torch.eye(SIDE, dtype=torch.bfloat16)).sum().backward()
    return [*choices, reducer._mean.averaging]


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize(("hosts", "kinds"), [((0, 1), ("fsdp", "group")), ((0, 0, 1, 1), ("ddp",))])
def test_workers_agree_on_what_the_link_carries(hosts, kinds):
    expected = [*LINKS.values()] * len(kinds) + ["bf16"]
    assert run(len(hosts), choose_on_links, hosts, kinds) == [expected] * len(hosts)


@measured_link(4)
@patch.object(loops, "model", wide_mlp)
def resume(rank, folder, hosts="1,1"):
    r = loops.Run("allreduce", averaging="auto", hosts=hosts, seed=3)
    r.accelerator.load_state(folder)
    return continued(r)[0], r.plugin.handler.state.chosen_formats


@measured_link(4)
@patch.object(loops, "model", wide_mlp)
def save_and_resume(rank, folder):
    for averaging in ("auto", "int4", "int1"):
        r = loops.Run("allreduce", averaging=averaging, hosts="1,1")
        with patch("hf_decentral.sync.allreduce.low_bit_rule.trains_language_model", lambda _: True):
            r.train(8, noisy=False)
        r.accelerator.save_state(f"{folder}/{averaging}")
        whole, (again, formats) = continued(r)[0], resume(rank, f"{folder}/{averaging}")
        is_kept = averaging == "auto"
        assert formats == ["split" if is_kept else "int4"], (averaging, formats)
        assert torch.equal(whole, again) == (averaging != "int1"), averaging
    assert resume(rank, f"{folder}/auto", "1")[1] == []


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_loop_keeps_only_a_chosen_format_and_only_on_the_same_hosts(tmp_path):
    run(2, save_and_resume, str(tmp_path))
    assert [formats for _, formats in run(3, resume, f"{tmp_path}/auto", "1,1,1")] == [["int4"]] * 3


@takes_the_most_exact
def train_and_resume(rank, folder):
    results, how = [], {"topology": "allreduce", "averaging": "auto", "hosts": "1,1"}
    for checkpoint in (None, f"{folder}/0/checkpoint-5"):
        output_dir = f"{folder}/{len(results)}"
        trainer = runs.trainer(output_dir, save_strategy="steps", save_steps=5, max_steps=7, **how)
        with redirect_stderr(io.StringIO()) as output:
            trainer.train(resume_from_checkpoint=checkpoint)
        assert rank or " step in plain" in output.getvalue(), output.getvalue()  # the report
        assert rank or checkpoint or "auto chose plain: " in output.getvalue()
        results.append(weights(trainer.model))
        if checkpoint:  # torch's ring has sent them
            assert trainer.plugin.handler.quantized_all_reduces[0].sent_bytes == 0
            assert trainer.plugin.sent_bytes == 2 * results[-1].nbytes
    assert list(trainer.plugin.handler.state_dict()[0]) == [":format after auto"]
    return results


@pytest.mark.processes
def test_the_trainer_resumes_exactly_from_the_step_of_the_change(tmp_path):
    results = run(2, train_and_resume, str(tmp_path))
    assert all(torch.equal(own, results[0][0]) for both in results for own in both)
    assert read_manifest(tmp_path / "0/checkpoint-5")["chosen_formats"] == ["plain"]


@takes_the_most_exact
@patch.object(loops, "model", wide_mlp)
def fall_silent_after_the_choice(rank):
    r = loops.Run("allreduce", averaging="auto", hosts="1,1", comm_timeout=4)
    r.train(6)
    assert r.plugin.handler.state.chosen_formats == ["plain"]
    loss = r.model(torch.ones(4, loops.WIDTH)).sum()
    if rank == 0:
        with pytest.raises(PeerLost, match="Worker 1"):
            r.accelerator.backward(loss)
    torch.distributed.barrier()  # fails if the wait lasted until the default group timed out


@pytest.mark.processes
def test_comm_timeout_holds_on_the_ring_of_torch():
    run(2, fall_silent_after_the_choice)


@takes_the_most_exact
def resume_under_a_lighthouse(rank, store, folder):
    as_launched(rank, store)
    how = {"topology": "allreduce", "averaging": "auto", "save_strategy": "no" if rank else "steps"}
    for steps, checkpoint in ((6, None), (8, "auto")):
        trainer = runs.trainer(f"{folder}/{rank}/{rank * steps}", max_steps=steps, save_steps=6, **how)
        metrics = trainer.train(resume_from_checkpoint=checkpoint).metrics
        assert trainer.plugin.handler.state.chosen_formats == ["plain"]
        meet(rank, store, f"took {steps}")
    rows = metrics["train_samples_per_second"] / metrics["train_steps_per_second"]
    assert rows == pytest.approx(2 * trainer.args.train_batch_size, rel=0.1)
    return weights(trainer.model)


@pytest.mark.python313
@pytest.mark.processes
def test_a_host_without_the_checkpoint_gets_its_format_from_the_others(tmp_path):
    assert torch.equal(*elastic_hosts.run(2, resume_under_a_lighthouse, str(tmp_path)))
