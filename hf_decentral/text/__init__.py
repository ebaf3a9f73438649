"""Data loading, tokenizers, models and metrics for pretraining and translation.

data = load_text("my/folder", "bpe:2048")                        # documents, packed into one token array
batches = data.batches(block_size=64, batch_size=8, worker=0, workers=4)

pairs = load_pairs("en", "de")                                   # source and target, as text
vocabulary = load_vocabulary(pairs["train"])                     # a BPE that both languages share
model = transformer("small", vocabulary)                         # a MarianMTModel
train = encode(pairs["train"], vocabulary)                       # input_ids, attention_mask, labels
batches = TokenBatches(get_token_counts(train), 4_096, worker=0, workers=4, seed=0)

bleu(predictions, references, target_lang="de").score            # `meteor` works alike
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from hf_decentral._later import make_lazy_getattr

if TYPE_CHECKING:
    from hf_decentral.text.batches import ContextBatches, StreamBatches, TokenBatches
    from hf_decentral.text.corpus import Corpus, open_corpus
    from hf_decentral.text.encoding import encode, get_language_id, get_token_counts, set_languages
    from hf_decentral.text.metrics import bleu, meteor
    from hf_decentral.text.models import SIZES, average_checkpoints, load_model, transformer
    from hf_decentral.text.pairs import load_pairs
    from hf_decentral.text.pretraining import TextData, load_text
    from hf_decentral.text.tokenizer import load_vocabulary

__all__ = [
    "SIZES",
    "ContextBatches",
    "Corpus",
    "StreamBatches",
    "TextData",
    "TokenBatches",
    "average_checkpoints",
    "bleu",
    "encode",
    "get_language_id",
    "get_token_counts",
    "language_id",
    "lengths",
    "load_model",
    "load_pairs",
    "load_text",
    "load_vocabulary",
    "meteor",
    "open_corpus",
    "resolve",
    "set_languages",
    "transformer",
]

_EXPORTS = {
    "batches": "ContextBatches StreamBatches TokenBatches",
    "corpus": "Corpus open_corpus resolve",
    "encoding": "encode get_language_id get_token_counts language_id lengths set_languages",
    "metrics": "bleu meteor",
    "models": "SIZES average_checkpoints load_model transformer",
    "pairs": "load_pairs",
    "pretraining": "TextData load_text",
    "tokenizer": "load_vocabulary",
}
__getattr__ = make_lazy_getattr(
    __name__, {name: module for module, names in _EXPORTS.items() for name in names.split()}
)
