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
    from hf_decentral.tools.text.batches import PackedSequenceBatches, StreamBatches, TokenBudgetBatchSampler
    from hf_decentral.tools.text.corpus import Corpus, open_corpus
    from hf_decentral.tools.text.encoding import (
        check_tokenizer_knows_pairs,
        find_target_prefix,
        get_language_id,
        get_token_counts,
        set_languages,
        tokenize_pairs,
    )
    from hf_decentral.tools.text.evaluate_metrics import BleuMetric, MeteorMetric
    from hf_decentral.tools.text.gpt2 import allow_flash_attention, build_gpt2, copy_to_device
    from hf_decentral.tools.text.metrics import bleu, meteor
    from hf_decentral.tools.text.models import (
        SIZES,
        average_checkpoints,
        build_transformer,
        get_task_prefix,
        load_seq2seq_model_and_tokenizer,
        read_attention_ffn_dropout,
        set_generation_language,
    )
    from hf_decentral.tools.text.pairs import load_pairs
    from hf_decentral.tools.text.paper_protocol import VALIDATION_STRIDE, hold_out_training_pairs
    from hf_decentral.tools.text.pretraining import TextData, load_text
    from hf_decentral.tools.text.tokenizer import load_or_train_joint_bpe

__all__ = [
    "SIZES",
    "VALIDATION_STRIDE",
    "BleuMetric",
    "ContextBatches",
    "Corpus",
    "MeteorMetric",
    "PackedSequenceBatches",
    "StreamBatches",
    "TextData",
    "TokenBatches",
    "TokenBudgetBatchSampler",
    "allow_flash_attention",
    "average_checkpoints",
    "bleu",
    "build_gpt2",
    "build_transformer",
    "check_tokenizer_knows_pairs",
    "copy_to_device",
    "encode",
    "find_target_prefix",
    "get_language_id",
    "get_task_prefix",
    "get_token_counts",
    "hold_out_training_pairs",
    "language_id",
    "lengths",
    "load_model",
    "load_or_train_joint_bpe",
    "load_pairs",
    "load_seq2seq_model_and_tokenizer",
    "load_text",
    "load_vocabulary",
    "meteor",
    "open_corpus",
    "read_attention_ffn_dropout",
    "resolve",
    "set_generation_language",
    "set_languages",
    "tokenize_pairs",
    "transformer",
]

_EXPORTS = {
    "batches": "ContextBatches PackedSequenceBatches StreamBatches TokenBatches TokenBudgetBatchSampler",
    "corpus": "Corpus open_corpus resolve",
    "encoding": "check_tokenizer_knows_pairs find_target_prefix "
    "encode get_language_id get_token_counts language_id lengths set_languages tokenize_pairs",
    "evaluate_metrics": "BleuMetric MeteorMetric",
    "gpt2": "allow_flash_attention build_gpt2 copy_to_device",
    "metrics": "bleu meteor",
    "models": "SIZES average_checkpoints build_transformer get_task_prefix load_model "
    "load_seq2seq_model_and_tokenizer read_attention_ffn_dropout set_generation_language transformer",
    "pairs": "load_pairs",
    "paper_protocol": "VALIDATION_STRIDE hold_out_training_pairs",
    "pretraining": "TextData load_text",
    "tokenizer": "load_or_train_joint_bpe load_vocabulary",
}
__getattr__ = make_lazy_getattr(
    __name__, {name: module for module, names in _EXPORTS.items() for name in names.split()}
)
