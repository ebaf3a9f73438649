"""Wherever a signal comes, the resumed run is the one that was never stopped."""

import multiprocessing

import pytest
import torch

from hf_decentral.job.checkpoint.preemption import Preempted
from tests.processes import run
from tests.trainer.runs import Rows, shallow_trainer, weights
from tests.trainer.signals import Signal

pytestmark = pytest.mark.processes
INT4 = {"topology": "allreduce", "averaging": "int4", "hosts": "1,1"}
# An epoch has 7 batches, so 3 steps. The best checkpoint is the first one, which rotation must keep.
EPOCHS = {
    "train_dataset": Rows(28), "gradient_accumulation_steps": 3, "max_steps": 7, "eval_strategy": "epoch",
    "save_strategy": "epoch", "save_total_limit": 1, "metric_for_best_model": "loss",
    "greater_is_better": True,
}  # fmt: skip
MODEL_ONLY = {**INT4, "save_only_model": True, "save_strategy": "steps", "save_steps": 2}


SITUATIONS = {
    # huggingface/transformers#22143
    "after a short accumulation window": (Signal(3), {**INT4, **EPOCHS}),
    # Nerogar/OneTrainer#1470
    "in the middle of an epoch": (Signal(4), {"topology": "ring", **EPOCHS}),
    # goodfire-ai/spd#677
    "in an evaluation": (Signal(3, evaluating=True), {"topology": "ring", **EPOCHS}),
    # KempnerInstitute/KempnerForge#177
    "to the loader processes too": (
        Signal(2),
        {**INT4, "dataloader_num_workers": 1, "dataloader_persistent_workers": True},
    ),
    # huggingface/transformers#46826
    "with save_only_model": (Signal(3), MODEL_ONLY),
    "at a step that saved only the model": (Signal(2), MODEL_ONLY),
}


def finish(own, checkpoint=None):
    own.train(checkpoint)
    evaluations = {line["step"]: line["eval_loss"] for line in own.state.log_history if "eval_loss" in line}
    return weights(own.model), evaluations, (own.state.best_model_checkpoint or "").rpartition("/")[2]


def stop_and_resume(rank, folder):
    multiprocessing.set_start_method("fork", force=True)  # for loaders, as in a launched script
    results, whole = {}, {}
    for name, (callback, options) in SITUATIONS.items():
        if (key := repr(options)) not in whole:
            whole[key] = finish(shallow_trainer(f"{folder}/{name}/whole", **options))
        stopped = shallow_trainer(f"{folder}/{name}", **options, callbacks=[callback])
        with pytest.raises(Preempted):
            stopped.train()
        assert stopped.args.save_only_model == options.get("save_only_model", False)
        resumed = finish(shallow_trainer(f"{folder}/{name}", **options), True)
        results[name] = stopped.state.global_step, resumed, whole[key]
    return results


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    return run(2, stop_and_resume, str(tmp_path_factory.mktemp("signals")), timeout=240)[0]


@pytest.mark.parametrize("name", SITUATIONS)
def test_a_resumed_run_has_the_same_weights_evaluations_and_best_checkpoint(results, name):
    step, resumed, whole = results[name]
    assert step == SITUATIONS[name][0].step
    assert torch.equal(resumed[0], whole[0]) and resumed[1:] == whole[1:]
    assert whole[2] == ("checkpoint-3" if whole[1] else "")
