"""Data loading, tokenizers, models and metrics for pretraining and translation.

data = load_text("my/folder", "bpe:2048")                        # documents, packed into one token array
batches = data.make_train_batches(block_size=64, batch_size=8, worker=0, workers=4)

pairs = load_pairs("en", "de")                                   # source and target, as text
vocabulary = load_or_train_joint_bpe(pairs["train"])             # a BPE that both languages share
model = build_transformer("small", vocabulary)                   # a MarianMTModel
train = tokenize_pairs(pairs["train"], vocabulary)               # input_ids, attention_mask, labels
batches = TokenBudgetBatchSampler(get_token_counts(train), 4_096, worker=0, workers=4, seed=0)

bleu(predictions, references, target_lang="de").score            # `meteor` works alike
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral.utils.lazy import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral.tools.text.batches import TokenBudgetBatchSampler
    from hf_decentral.tools.text.encoding import (
        check_tokenizer_knows_pairs,
        find_target_prefix,
        get_language_id,
        get_token_counts,
        tokenize_pairs,
    )
    from hf_decentral.tools.text.evaluate_metrics import BleuMetric, MeteorMetric
    from hf_decentral.tools.text.gpt2 import allow_flash_attention, copy_to_device
    from hf_decentral.tools.text.metrics import bleu, meteor
    from hf_decentral.tools.text.models import (
        average_checkpoints,
        build_transformer,
        get_task_prefix,
        load_seq2seq_model_and_tokenizer,
        set_generation_language,
    )
    from hf_decentral.tools.text.pairs import load_pairs
    from hf_decentral.tools.text.pretraining import TextData, load_text
    from hf_decentral.tools.text.tokenizer import load_or_train_joint_bpe

__all__ = [
    "BleuMetric",
    "MeteorMetric",
    "TextData",
    "TokenBudgetBatchSampler",
    "allow_flash_attention",
    "average_checkpoints",
    "bleu",
    "build_transformer",
    "check_tokenizer_knows_pairs",
    "copy_to_device",
    "find_target_prefix",
    "get_language_id",
    "get_task_prefix",
    "get_token_counts",
    "load_or_train_joint_bpe",
    "load_pairs",
    "load_seq2seq_model_and_tokenizer",
    "load_text",
    "meteor",
    "set_generation_language",
    "tokenize_pairs",
]

__getattr__ = make_lazy_getattr(
    __name__,
    {
        "BleuMetric": "evaluate_metrics",
        "MeteorMetric": "evaluate_metrics",
        "TextData": "pretraining",
        "TokenBudgetBatchSampler": "batches",
        "allow_flash_attention": "gpt2",
        "average_checkpoints": "models",
        "bleu": "metrics",
        "build_transformer": "models",
        "check_tokenizer_knows_pairs": "encoding",
        "copy_to_device": "gpt2",
        "find_target_prefix": "encoding",
        "get_language_id": "encoding",
        "get_task_prefix": "models",
        "get_token_counts": "encoding",
        "load_or_train_joint_bpe": "tokenizer",
        "load_pairs": "pairs",
        "load_seq2seq_model_and_tokenizer": "models",
        "load_text": "pretraining",
        "meteor": "metrics",
        "set_generation_language": "models",
        "tokenize_pairs": "encoding",
    },
)
