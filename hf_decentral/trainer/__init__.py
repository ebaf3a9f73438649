"""Drop-in Trainers of transformers that train with gossip or quantized All-Reduce (read trainers.py first).

The main modules::

    trainers.py          the Trainers, whose overrides call the modules below
    arguments.py         their arguments
    plugin_setup.py      attaches a plugin to a Trainer's Accelerator
    parts.py             lists the parts and features that a run installs, and when
    lifecycle.py         surrounds ``train()``, prepares the first step and finishes after the last
    optimizer.py         gives ``--optim accumadam`` the Trainer's optimizer arguments
    batches.py           makes all workers take the same steps (data.py, iterable_datasets.py)
    step_end.py          logs, evaluates, saves and stops on all workers together (lockstep.py)
    averaged_weights.py  evaluates and saves the workers' average (consensus.py)
    evaluation.py        keeps metrics independent of the number of workers
    stream.py            fits streamed gossip around the steps
    checkpoints/         saves and resumes
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral.utils.lazy import make_lazy_getattr
from hf_decentral.utils.patch_list import check_trainer_version

if TYPE_CHECKING:
    from hf_decentral.trainer.arguments import (
        DecentralizedSeq2SeqTrainingArguments,
        DecentralizedTrainingArguments,
    )
    from hf_decentral.trainer.trainers import DecentralizedSeq2SeqTrainer, DecentralizedTrainer

check_trainer_version()  # the modules would fail to import without saying why

# As in transformers, the arguments load without the Trainer, which imports datasets and PEFT.
__getattr__ = make_lazy_getattr(
    __name__,
    {
        "DecentralizedSeq2SeqTrainer": "trainers",
        "DecentralizedSeq2SeqTrainingArguments": "arguments",
        "DecentralizedTrainer": "trainers",
        "DecentralizedTrainingArguments": "arguments",
    },
)

__all__ = [
    "DecentralizedSeq2SeqTrainer",
    "DecentralizedSeq2SeqTrainingArguments",
    "DecentralizedTrainer",
    "DecentralizedTrainingArguments",
]
