"""A small Trainer for elastic runs."""

from __future__ import annotations

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.features.elastic.loops import ROWS, Model

DATA = [{"x": row} for row in ROWS]
COMMON = {"use_cpu": True, "disable_tqdm": True, "per_device_train_batch_size": 1, "learning_rate": 0.05}


class Scored(Model):
    def forward(self, x, return_loss=True):
        return super().forward(x)


def trainer(folder, callbacks=(), held_out=None, **settings):
    args = DecentralizedTrainingArguments(folder, **COMMON, **settings)
    return DecentralizedTrainer(
        Scored(0), args, train_dataset=DATA, eval_dataset=held_out, callbacks=list(callbacks)
    )
