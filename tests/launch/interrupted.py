"""A Trainer script with drawn settings, in which one worker pauses at a drawn moment."""

import json
import math
import os
import time
from collections import Counter
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import EarlyStoppingCallback, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.job.checkpoint.folder import is_checkpoint_complete
from hf_decentral.job.checkpoint.position import read_position
from hf_decentral.trainer.checkpoints.read import train_calls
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
    places = ((p.parent.name, read_position(p).run, int(p.name.partition("-")[2])) for p in folders)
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


class Skipping(Pausing):
    def _save_checkpoint(self, *args):
        pass


class SavingHead(Pausing):
    """Saves one trained layer in a file of its own, on the first worker's disk only."""

    def _save(self, folder, state_dict=None):
        super()._save(folder, {k: v for k, v in self.model.state_dict().items() if "wpe" not in k})

    def _save_checkpoint(self, *args):
        super()._save_checkpoint(*args)
        if self.args.process_index == 0:
            folder = Path(self._get_output_dir(None), f"checkpoint-{self.state.global_step}")
            torch.save(self.model.transformer.wpe.state_dict(), folder / "head.pt")

    def load_head(self, folder):
        if Path(folder, "head.pt").exists():
            self.model.transformer.wpe.load_state_dict(torch.load(Path(folder, "head.pt")))

    def _load_from_checkpoint(self, folder, model=None):
        super()._load_from_checkpoint(folder, model)
        self.load_head(folder)

    def _load_best_model(self):
        super()._load_best_model()
        self.load_head(self.state.best_model_checkpoint)


class Journal(TrainerCallback):
    """Writes down how far each ``train()`` gets on this machine."""

    decides_alike = True

    def __init__(self, call):
        self.call = call

    def write(self, event, state):
        with Path("journal.jsonl").open("a") as file:
            print(json.dumps([self.call, event, state.global_step]), file=file)

    def on_train_begin(self, args, state, control, **kwargs):
        self.write("begin", state)

    def on_step_end(self, args, state, control, **kwargs):
        self.write("step", state)

    def on_save(self, args, state, control, **kwargs):
        self.write("save", state)

    def on_train_end(self, args, state, control, **kwargs):
        self.write("end", state)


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
            callbacks=[Journal(call)] + [EarlyStoppingCallback(2)] * script["stops_early"],
        )
        start = runs.weights(trainer.model)[::50].tolist()
        trainer.newest = find_newest_checkpoint()
        trainer.train(get_last_checkpoint(output) if script["searches"] and os.path.isdir(output) else None)
        history, best = trainer.state.log_history, Path(trainer.state.best_model_checkpoint or "").name
        evaluations = [[entry["step"], entry["eval_loss"]] for entry in history if "eval_loss" in entry]
        weights = runs.weights(trainer.model)[::50].tolist()
        distance = math.dist(weights, start)
        results.append({"evaluations": evaluations, "best": best, "weights": weights, "distance": distance})
        reach("between")
        if dist.is_initialized():
            dist.barrier()
    return results


def train_undisturbed(rank, folder, script):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    Path(folder, str(rank)).mkdir()
    os.chdir(Path(folder, str(rank)))
    if script["has_earlier_run"]:  # longer, and with another rate
        other = {"max_steps": 12, "learning_rate": 0.1, "save_strategy": "steps", "save_steps": 12}
        mode = {name: script["settings"][name] for name in ("topology", "averaging")}
        train(script | {"settings": mode | other, "outputs": ["earlier"], "stops_early": False})
        train_calls.history.clear()
        moments.clear()
    return train(script), moments


def main(script):
    Path("results.json").write_text(json.dumps(train(script)))
    Path("moments.json").write_text(json.dumps(moments))
