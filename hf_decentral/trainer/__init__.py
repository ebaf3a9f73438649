"""Drop-in Trainers of transformers that train with gossip or quantized All-Reduce."""

from __future__ import annotations

from hf_decentral.trainer.arguments import (
    DecentralizedSeq2SeqTrainingArguments,
    DecentralizedTrainingArguments,
)
from hf_decentral.trainer.trainers import DecentralizedSeq2SeqTrainer, DecentralizedTrainer
from hf_decentral.utils.patch_list import check_patched_names

check_patched_names()

__all__ = [
    "DecentralizedSeq2SeqTrainer",
    "DecentralizedSeq2SeqTrainingArguments",
    "DecentralizedTrainer",
    "DecentralizedTrainingArguments",
]
