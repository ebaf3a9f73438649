"""Drop-in Trainers of transformers that train with gossip or quantized All-Reduce (read trainers.py first).

The main modules::

    trainers.py    the Trainers, which attach a plugin to their Accelerator
    arguments.py   their arguments
    optimizer.py   gives ``--optim accumadam`` the Trainer's optimizer arguments
    step_end.py    logs, evaluates, saves and stops on all workers together (lockstep.py)
    balance.py     attaches ``job/balance/`` (same_batch.py, compared_workers.py)
    elastic.py     attaches ``job/elastic/``
    checkpoints/   saves and resumes
    evaluation/    evaluates with few exchanges
    trl/           adapts TRL's trainers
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
