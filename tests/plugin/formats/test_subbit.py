"""``subbit`` through Accelerate, the Trainer, FSDP2 and a lighthouse, on models wide enough to use it."""

from functools import partial
from unittest.mock import patch

import pytest
import torch
from torch import nn

from hf_decentral.errors import SettingsError
from hf_decentral.sync.codecs.gradients.formats import FORMATS
from hf_decentral.tools.bench.variants import parse_variant
from hf_decentral.utils.log import warn_once
from tests.features.elastic import hosts
from tests.features.elastic import loops as elastic_loops
from tests.features.elastic.launched import as_launched, meet
from tests.plugin import loops
from tests.plugin.wide_models import continued, resumed, wide_gpt2, wide_mlp
from tests.processes import run
from tests.trainer import runs
from tests.trainer.sharded_runs import trainer as sharded_trainer
from tests.trainer.sharded_runs import weights
from tests.versions import needs_fsdp_on_cpus

pytestmark = pytest.mark.processes
# The link is really measured, but the result does not depend on this machine's load.
hides_everything = patch("hf_decentral.sync.codecs.gradients.formats.get_allowed_slowdown", lambda _: 1e9)


@hides_everything
@patch.object(loops, "model", wide_mlp)
def chosen_and_resumed(rank, folder):
    warn_once.cache_clear()
    with patch("hf_decentral.utils.log.logger.warning") as warn:
        r = loops.Run("allreduce", averaging="subbit", hosts="1,1")
        first = continued(r)
    assert rank or sum(FORMATS["subbit"].caution in call.args[0] for call in warn.call_args_list) == 1
    r.train(3, noisy=False)
    r.accelerator.save_state(folder)
    names = "subbit", "subbit(8)", "int1"
    return [first, continued(r), *(resumed(rank, folder, "allreduce", name) for name in names)]


def test_k_follows_the_link_and_a_checkpoint_keeps_it_unless_another_is_given(tmp_path):
    folder = str(tmp_path / "state")
    first, second = run(2, chosen_and_resumed, folder)
    assert all(torch.equal(a[0], b[0]) for a, b in zip(first, second, strict=True))
    (_, initial), (whole, chosen), (again, kept), (_, given), (_, one_bit) = first
    assert torch.equal(whole, again) and initial < given < chosen == kept < one_bit
    results = run(3, resumed, folder, "allreduce", "subbit", "1,1,1")
    assert all(torch.equal(own, results[0][0]) for own, _ in results)


@hides_everything
@patch.object(runs, "model", wide_gpt2)
def trained_twice(rank, folder, sharded):
    results = []
    for checkpoint in (None, f"{folder}/0/checkpoint-6"):
        how = {"topology": "allreduce", "averaging": "subbit", "hosts": "2,2" if sharded else "1,1"}
        how["save_strategy"] = "no" if checkpoint else "steps"
        make = partial(sharded_trainer, model=wide_gpt2) if sharded else runs.trainer
        trainer = make(f"{folder}/{len(results)}", save_steps=6, max_steps=7, **how)
        trainer.train(resume_from_checkpoint=checkpoint)
        state = trainer.plugin.handler.state_dict()[0]
        assert any(name.endswith(":basis") and x.any() for name, x in state.items())
        results.append(weights(trainer.model))
    return results


@pytest.mark.ci_cells("False")
@pytest.mark.parametrize("sharded", [False, pytest.param(True, marks=needs_fsdp_on_cpus)])
def test_the_trainer_keeps_one_replica_and_resumes_exactly(tmp_path, sharded):
    results = run(4 if sharded else 2, trained_twice, str(tmp_path), sharded)
    assert all(torch.equal(own, results[0][0]) for both in results for own in both)


@hides_everything
def leaves_and_returns(rank, store):
    as_launched(rank, store)
    model = elastic_loops.Model(0)
    model.first = nn.Sequential(nn.Linear(4, 128), nn.Linear(128, 1024, bias=False))
    plugin, model, optimizer, loader = elastic_loops.prepared(model, "allreduce", averaging="subbit")
    sent = {}
    for last in (6, None) if rank else (None,):
        for step, batches in plugin.batches(loader, 16):
            before = plugin.sent_bytes
            elastic_loops.take_step(plugin, model, optimizer, batches)
            sent[step] = plugin.sent_bytes - before
            if step == 6:
                meet(rank, store, "took 6")
            if step == last:
                plugin.elastic.leave()
                store.wait(["may return"])
                break
            if step == 8:
                store.set("may return", "")
                elastic_loops.wait_for_newcomer(plugin)
    meet(rank, store, "ended")
    return sent, elastic_loops.weights(model)


@pytest.mark.exhaustive
@pytest.mark.python313
def test_under_a_lighthouse_a_new_group_keeps_k():
    (sent, first), (_, second) = hosts.run(2, leaves_and_returns)
    assert torch.equal(first, second)
    assert 1.5 * sent[2] < sent[6] and 1.5 * sent[2] < min(sent[11], sent[15])


@patch.object(runs, "model", wide_gpt2)
def trained_in_halves(rank, folder):
    how = {"topology": "allreduce", "averaging": "subbit(8)", "hosts": "1,1"}
    how |= {"lr_scheduler_type": "constant", "train_dataset": [runs.Rows()[rank]] * 4}
    once, twice = (runs.trainer(folder, **how, max_steps=steps) for steps in (2, 1))
    for trainer in (once, twice, twice):
        for module in trainer.model.modules():
            if isinstance(module, nn.Dropout):
                module.p = 0.0
        trainer.train()
    return torch.equal(weights(once.model), weights(twice.model))


def test_a_second_training_continues_with_the_next_rows(tmp_path):
    assert all(run(2, trained_in_halves, str(tmp_path)))


def test_the_benchmark_takes_k():
    assert parse_variant("allreduce+subbit(8)").entry.make.args == ("subbit(8)",)
    with pytest.raises(SettingsError, match=r"subbit\(0\)"):
        parse_variant("allreduce+subbit(0)")
