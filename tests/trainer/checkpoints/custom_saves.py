"""Build, run and check Trainers whose class has custom methods for checkpoints."""

import logging
import os
from logging.handlers import BufferingHandler
from pathlib import Path

from transformers import TrainerCallback

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from hf_decentral.trainer.checkpoints.read import train_calls
from hf_decentral.utils.log import warn_once
from tests.trainer import runs
from tests.trainer.signals import Steps

MODES = {
    "plain": {"topology": "allreduce"},
    "int4": {"topology": "allreduce", "averaging": "int4"},
    "gossip": {"topology": "ring"},
}
SAVES = {"save_strategy": "steps", "save_steps": 2, "max_steps": 4}
WORST = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True, "greater_is_better": True}
log = BufferingHandler(10_000)


def was_logged(words):
    return any(words in record.getMessage() for record in log.buffer)


def build(mode, methods=(), model=None, stop=0, callbacks=(), **settings):
    """Return a new run of the script: a Trainer whose class has these methods."""
    train_calls.history.clear()
    kind = type("Own", (DecentralizedTrainer,), dict(methods))
    args = DecentralizedTrainingArguments(**runs.settings("out", **SAVES | MODES[mode] | settings))
    data = {"train_dataset": runs.Rows(), "eval_dataset": runs.Rows(4)}
    trainer = kind(model or runs.shallow_model(), args, callbacks=[steps := Steps(stop), *callbacks], **data)
    trainer.taken = steps.taken
    return trainer


def train(mode, resume=None, **how):
    (trainer := build(mode, **how)).train(resume)
    return trainer


def after_save(edit, ranks=(0,)):
    class Edit(TrainerCallback):
        def on_save(self, args, state, control, **kwargs):
            if args.process_index in ranks:
                edit(Path(args.output_dir, f"checkpoint-{state.global_step}"))

    return Edit()


def check(rank, root, law, mode):
    os.environ.update(GROUP_RANK=str(rank), LOCAL_RANK="0")
    (disk := Path(root, str(rank))).mkdir()
    os.chdir(disk)
    logging.getLogger("hf_decentral").addHandler(log)
    log.flush()
    warn_once.cache_clear()
    law(rank, mode)
    return law.__name__
