"""Train and resume a Trainer on two FSDP nodes of virtual GPUs, whose mesh comes from the hosts."""

import os
import sys

import torch

from hf_decentral import DecentralizedTrainer, DecentralizedTrainingArguments
from tests.features.sharded.backends.jobs import read_weights
from tests.features.sharded.deepspeed.runs import make_samples
from tests.features.sharded.fsdp.jobs import build_model


def train(checkpoint=None):
    options = {"max_steps": 3, "save_steps": 2, "per_device_train_batch_size": 1, "disable_tqdm": True}
    args = DecentralizedTrainingArguments(
        sys.argv[1], topology="ring", optim="accumadam", hosts="2,2", **options
    )
    trainer = DecentralizedTrainer(build_model(), args, train_dataset=make_samples())
    trainer.train(checkpoint)
    assert trainer.plugin.workers == 2 and trainer.accelerator.is_fsdp2
    return read_weights(trainer.model)


if __name__ == "__main__":
    os.environ.update(ACCELERATE_USE_FSDP="true", FSDP_VERSION="2", FSDP_STATE_DICT_TYPE="FULL_STATE_DICT")
    torch.testing.assert_close(train(), train(f"{sys.argv[1]}/checkpoint-2"), atol=0, rtol=0)
