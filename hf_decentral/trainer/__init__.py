"""Drop-in Trainers of transformers that train with gossip or quantized All-Reduce."""

from __future__ import annotations

from hf_decentral.trainer.arguments import (
    DecentralizedSeq2SeqTrainingArguments,
    DecentralizedTrainingArguments,
)
from hf_decentral.trainer.trainers import DecentralizedSeq2SeqTrainer, DecentralizedTrainer
from hf_decentral.trainer.upstream import check_overridden_methods_exist

check_overridden_methods_exist()

__all__ = [
    "DecentralizedSeq2SeqTrainer",
    "DecentralizedSeq2SeqTrainingArguments",
    "DecentralizedTrainer",
    "DecentralizedTrainingArguments",
]
