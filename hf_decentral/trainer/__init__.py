"""Drop-in Trainers of transformers that train with gossip or quantized All-Reduce (read trainers.py first).

The main modules::

    trainers.py          the Trainers, whose overrides call the modules below
    arguments.py         their arguments
    plugin_setup.py      attaches a plugin to a Trainer's Accelerator
    features.py          lists the features that a run installs, and when
    lifecycle.py         surrounds ``train()``, prepares the first step and finishes after the last
    optimizer.py         gives ``--optim accumadam`` the Trainer's optimizer arguments
    batches.py           makes all workers take the same steps (data.py, iterable_datasets.py)
    step_end.py          logs, evaluates, saves and stops on all workers together (lockstep.py)
    averaged_weights.py  evaluates and saves the workers' average (consensus.py)
    stream.py            fits streamed gossip around the steps
    balance.py           attaches ``job/balance/`` (same_batch.py, compared_workers.py)
    elastic.py           attaches ``job/elastic/``
    checkpoints/         saves and resumes
    evaluation/          evaluates with few exchanges
    trl/                 adapts TRL's trainers
"""

# ruff: noqa: E402
from __future__ import annotations

from hf_decentral.utils.patch_list import check_patched_names, check_trainer_version

check_trainer_version()  # the imports below would fail without saying why

from hf_decentral.trainer.arguments import (
    DecentralizedSeq2SeqTrainingArguments,
    DecentralizedTrainingArguments,
)
from hf_decentral.trainer.trainers import DecentralizedSeq2SeqTrainer, DecentralizedTrainer

check_patched_names()

__all__ = [
    "DecentralizedSeq2SeqTrainer",
    "DecentralizedSeq2SeqTrainingArguments",
    "DecentralizedTrainer",
    "DecentralizedTrainingArguments",
]
