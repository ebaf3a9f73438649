"""A Trainer script with drawn settings, in which one worker pauses at a drawn moment."""

import json
import os
import time
from collections import Counter
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import EarlyStoppingCallback
from transformers.trainer_utils import get_last_checkpoint

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.checkpoint.folder import is_checkpoint_complete
from hf_decentral.checkpoint.position import read_position
from tests.trainer import runs

moments = Counter()


def reach(moment):
    """Pause if the test has asked for this moment, until it removes its request."""
    moments[moment] += 1
    if (request := Path(f"pause-{moment}-{moments[moment]}")).exists():
        print("paused", flush=True)
    while request.exists():
        time.sleep(0.05)


def find_newest_checkpoint():
    folders = filter(is_checkpoint_complete, Path().glob("out*/checkpoint-*"))
    places = ((p.parent.name, read_position(p).call, int(p.name.partition("-")[2])) for p in folders)
    return max(places, default=())


class Pausing(DecentralizedTrainer):
    def training_step(self, *args, **kwargs):
        newest = find_newest_checkpoint()
        assert newest >= self.newest, f"the checkpoint {self.newest} is gone, and the newest is {newest}"
        self.newest = newest
        reach("last" if self.state.global_step + 1 == self.state.max_steps else "step")
        return super().training_step(*args, **kwargs)

    def prediction_step(self, *args, **kwargs):
        reach("evaluation")
        return super().prediction_step(*args, **kwargs)

    def _save_rng_state(self, folder):
        reach("save")
        super()._save_rng_state(folder)


class Swapping(Pausing):
    """Evaluates other weights, as with a moving average."""

    def evaluate(self, *args, **kwargs):
        self.model.lm_head.weight.data *= 0.5
        metrics = super().evaluate(*args, **kwargs)
        self.model.lm_head.weight.data *= 2
        return metrics


class Communicating(Pausing):
    def _save_optimizer_and_scheduler(self, folder):
        self.accelerator.wait_for_everyone()
        dist.all_reduce(torch.zeros(1))
        super()._save_optimizer_and_scheduler(folder)


def train(script):
    """Return each ``train()``'s weights, best checkpoint and evaluations."""
    results = []
    for call, output in enumerate(script["outputs"]):
        settings = runs.settings(
            output, **script["settings"], seed=call, balance="equal", optim="adamw_torch"
        )
        trainer = globals()[script["trainer"]](
            runs.shallow_model(script["dropout"]),
            DecentralizedTrainingArguments(**settings),
            train_dataset=runs.Rows(12),
            eval_dataset=runs.Rows(4),
            callbacks=[EarlyStoppingCallback(2)] * script["stops_early"],
        )
        trainer.newest = find_newest_checkpoint()
        trainer.train(get_last_checkpoint(output) if script["searches"] and os.path.isdir(output) else None)
        history, best = trainer.state.log_history, Path(trainer.state.best_model_checkpoint or "").name
        evaluations = [[entry["step"], entry["eval_loss"]] for entry in history if "eval_loss" in entry]
        weights = runs.weights(trainer.model)[::50].tolist()
        results.append({"evaluations": evaluations, "best": best, "weights": weights})
        reach("between")
        if dist.is_initialized():
            dist.barrier()
    return results


def train_undisturbed(rank, folder, script):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    Path(folder, str(rank)).mkdir()
    os.chdir(Path(folder, str(rank)))
    return train(script), moments


def main(script):
    Path("results.json").write_text(json.dumps(train(script)))
    Path("moments.json").write_text(json.dumps(moments))
