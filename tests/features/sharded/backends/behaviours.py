"""What users do with a job. Each function runs on every process, and returns what all libraries share."""

import os
import re
import shutil
from functools import partial
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file
from transformers import TrainerCallback

from hf_decentral.errors import DecentralizedError, LaunchError, PeerLost
from hf_decentral.features.export.export import export_checkpoint
from hf_decentral.job.checkpoint.launcher_files import RescueFolder
from hf_decentral.utils.combinations import SAVE_ON_LOSS
from hf_decentral.utils.launched import FOLDER_VARIABLE
from tests.features.sharded.backends.jobs import STOCK, open_trainer, read_weights, train
from tests.features.sharded.deepspeed import runs
from tests.features.sharded.deepspeed.runs import SAVES

# Where a library differs from unsharded workers, by the row of utils/combinations.py that says so.
EXCEPTIONS = {
    ("ZeRO", "machine failure"): (SAVE_ON_LOSS, "other sharding than FSDP2 in a machine"),
}


def save_and_resume(folder, library, **flags):
    train(folder, library, **SAVES, **flags)
    return train(folder, library, folder / "checkpoint-2")


def resume_changed_copy(change, folder, library):
    """Resume the first behaviour's checkpoint. The new learning rate applies if the schedule restarts."""
    if dist.get_rank() == 0:
        change(next(folder.parent.glob(f"{library} resume on *")) / "checkpoint-2", folder / "checkpoint-2")
    dist.barrier()
    return train(folder, library, folder / "checkpoint-2", learning_rate=1e-3)


def delete_scheduler(saved, copy):
    (shutil.copytree(saved, copy) / "scheduler.pt").unlink()


def edit_weights(saved, copy):
    path = shutil.copytree(saved, copy) / "model.safetensors"
    save_file({name: weight + 1 for name, weight in load_file(path).items()}, path, {"format": "pt"})


def load_best_model(folder, library):
    best = {"load_best_model_at_end": True, "metric_for_best_model": "loss", "greater_is_better": True}
    with open_trainer(folder, library, eval_strategy="steps", **SAVES, **best) as trainer:
        trainer.eval_dataset = trainer.train_dataset[24:48]  # the last steps' samples
        trainer.train()
        assert trainer.state.best_global_step == 2
        return read_weights(trainer.model)


def resume_stock_job(folder, library):
    with open_trainer(folder, library, **SAVES, **STOCK) as trainer:
        trainer.train()
    return train(folder, library, folder / "checkpoint-2")


def resume_other_nodes(folder, library):
    return train(folder, library, folder.parent / "three workers/checkpoint-2")


class FailAfterTwoSteps(TrainerCallback):
    def on_step_begin(self, args, state, control, model, **_):
        if state.global_step == 2:
            self.weights = read_weights(model)
            raise PeerLost("the other node has failed", "expected an answer", "resume", (), -1)


def resume_after_machine_failure(folder, library):
    """Return how far the resumed weights are from the survivor's, or why it has saved none."""
    variables = {FOLDER_VARIABLE: folder / f"launcher{runs.get_node()}"}
    (rescue := RescueFolder(str(variables[FOLDER_VARIABLE]))).path.mkdir(parents=True, exist_ok=True)
    failed, resumed = FailAfterTwoSteps(), FailAfterTwoSteps()
    with pytest.raises(PeerLost):
        train(folder, library, variables=variables, callbacks=[failed], **runs.STREAM)
    first = [rescue.read_statuses()[os.getpid()], failed.weights]
    dist.broadcast_object_list(first)
    status, weights = first
    if not status.is_rescued:
        return status.problem
    with pytest.raises(PeerLost):
        train(folder, library, Path(status.staged), callbacks=[resumed], **runs.STREAM)
    return torch.stack([(resumed.weights[name] - weights[name]).abs().max() for name in weights])


def follow_advice_for_one_node(folder, library):
    """Return the weights of two workers on one node, for which a sharding library needs a setting."""
    try:
        train(folder, library, variables={"DECENTRAL_HOSTS": 1}, max_steps=1)
    except LaunchError as error:
        return train(folder, library, variables=dict(re.findall(r"(DECENTRAL_HOSTS)=([\d,]+)", str(error))))
    return train(folder, library)


class StopAfterSixSteps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_training_stop = state.global_step == 6


def resume_within_warmup(folder, library):
    """Resume a fine-tune with large batches before AccumAdam's windows have begun."""
    options = {"max_steps": 32, "per_device_train_batch_size": 96 // dist.get_world_size()}
    train(folder, library, callbacks=[StopAfterSixSteps()], save_strategy="steps", save_steps=3, **options)
    with open_trainer(folder, library, callbacks=[StopAfterSixSteps()], **options) as trainer:
        trainer.train(str(folder / "checkpoint-3"))
        assert trainer.optimizer.param_groups[0]["accum_warmup"] == 4
        return read_weights(trainer.model)


BEHAVIOURS = {
    "resume": save_and_resume,
    "warm-up": resume_within_warmup,
    "save_workers": partial(save_and_resume, save_workers=False),
    "save_only_model": partial(save_and_resume, save_only_model=True, save_workers=True),
    "only weights": partial(save_and_resume, save_only_model=True),
    "deleted file": partial(resume_changed_copy, delete_scheduler),
    "edited file": partial(resume_changed_copy, edit_weights),
    "export": partial(resume_changed_copy, partial(export_checkpoint, max_grad_norm=0.3)),
    "best model": load_best_model,
    "stock checkpoint": resume_stock_job,
    "other nodes": resume_other_nodes,
    "advice": follow_advice_for_one_node,
    "machine failure": resume_after_machine_failure,
}


def observe(folder, library, name):
    """Return a behaviour's result or refusal, and its warnings."""
    with runs.record_warnings() as read_warnings:
        try:
            return BEHAVIOURS[name](folder, library), read_warnings()
        except DecentralizedError as error:
            return str(error), read_warnings()


def run_behaviours(root, library, node_size):
    cases = {f"{library} {name}": (observe, {"library": library, "name": name}) for name in BEHAVIOURS}
    return runs.run_on_nodes(node_size, root, cases)
