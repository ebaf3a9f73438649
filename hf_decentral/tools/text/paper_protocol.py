"""Validate, search and score translations as the authors of arXiv 2410.11998 do."""

from __future__ import annotations

import logging
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import torch
from sacrebleu.metrics.bleu import BLEU
from transformers import LogitsProcessorList

from hf_decentral.tools.text.metrics import meteor

logger = logging.getLogger(__name__)

VALIDATION_STRIDE = 100  # for English-German
_EXTRA_TOKENS = 50  # by which a translation may be longer than its source
_PLAIN_PUNCTUATION = str.maketrans(
    dict.fromkeys("«»\u2039\u203a“”„‟", '"') | dict.fromkeys("`\u2018\u201b", "'") | {"\u2013": "--"}
)


def hold_out_training_pairs(splits: Mapping[str, Any], stride: int = VALIDATION_STRIDE) -> dict[str, Any]:
    """Return the splits with the last of every ``stride`` training pairs moved to a new validation split."""
    count = len(splits.get("train", ()))
    if count < stride:
        logger.warning(
            "%d training pairs are too few to validate on one in %d; none is held out", count, stride
        )
        return dict(splits)
    held = np.arange(1, count + 1) % stride == 0
    train, validation = (splits["train"].select(np.flatnonzero(rows)) for rows in (~held, held))
    fallback = {"test": splits["validation"]} if "validation" in splits else {}
    return {**fallback, **splits, "train": train, "validation": validation}


class _GnmtExponent(float):
    """An exponent that turns transformers' ``length ** penalty`` into equation 14 of arXiv 1609.08144."""

    def __rpow__(self, length: Any, modulo: None = None) -> Any:
        return ((5 + length + 1) / 6) ** float(self)  # the authors count the start token too


def build_search_arguments(source_mask: torch.Tensor, eos: int, beams: int, penalty: float) -> dict[str, Any]:
    """Return the arguments of ``generate`` for a batch with this attention mask, ``[rows, tokens]``."""
    limits = (source_mask.sum(1) + _EXTRA_TOKENS).repeat_interleave(beams)  # [rows * beams]

    def end_long_rows(tokens: torch.Tensor, scores: torch.Tensor) -> torch.Tensor:
        only_eos = torch.full_like(scores[0], -torch.inf)
        only_eos[eos] = 0
        return torch.where(limits.to(scores.device)[:, None] < tokens.shape[1], only_eos, scores)

    search = {"length_penalty": _GnmtExponent(penalty), "early_stopping": False} if beams > 1 else {}
    return {**search, "num_beams": beams, "logits_processor": LogitsProcessorList([end_long_rows])}


def tokenize_with_moses(lines: Sequence[str], language: str) -> list[str]:
    """Return the lines as Moses tokens, with hyphens split off as ``@-@`` and with plain quotes."""
    from sacremoses import MosesTokenizer  # slow to import

    moses = MosesTokenizer(language.partition("_")[0])
    split = (moses.tokenize(line.replace("\u2019", "'"), aggressive_dash_splits=True) for line in lines)
    return [unicodedata.normalize("NFKC", " ".join(words).translate(_PLAIN_PUNCTUATION)) for words in split]


def compute_tokenized_bleu(predictions: Sequence[str], references: Sequence[str], language: str) -> float:
    """Return unsmoothed BLEU, 0 … 100, of Moses tokens. As for the authors, ``13a`` splits those again."""
    metric = BLEU(tokenize="13a", smooth_method="none", force=True)
    ours, theirs = (tokenize_with_moses(lines, language) for lines in (predictions, references))
    return float(metric.corpus_score(ours, [theirs]).score)


def compute_tokenized_meteor(
    predictions: Sequence[str], references: Sequence[str], language: str, wordnet: str | None = None
) -> float:
    """Return METEOR, 0 … 1, of Moses tokens. As for the authors, nltk splits those again."""
    ours, theirs = (tokenize_with_moses(lines, language) for lines in (predictions, references))
    return meteor(ours, theirs, wordnet=wordnet)
