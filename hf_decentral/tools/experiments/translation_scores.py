"""Translate the test pairs with a Trainer's model and score them, during training and at its end."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hf_decentral.tools.text import bleu, get_token_counts, meteor, paper_protocol
from hf_decentral.tools.text.metrics import find_wordnet, get_meteor_unavailable_warning
from hf_decentral.tools.text.pairs import normalize_to_one_line
from hf_decentral.utils.patching import temporarily_set_attributes

logger = logging.getLogger(__name__)

SCORES = ("bleu", "tokenized_bleu", "meteor", "tokenized_meteor")


def check_scoring(settings: Any) -> None:
    """Check before training that translations can be scored, and warn of the scores that will be left out.

    Args:
        settings: the flags of finetune_translation.py.
    """
    bleu(["-"], ["-"], target_lang=settings.target_lang)  # fails now if sacrebleu or its tokenizer is missing
    warning = get_meteor_unavailable_warning(settings.wordnet)
    if settings.process_index > 0:  # worker 0 scores
        return
    if warning:
        logger.warning(warning)
    if settings.paper_protocol and not find_spec("sacremoses"):
        logger.warning("Tokenized scores will be left out. To get them, run `pip install sacremoses` now.")


def compute_scores(settings: Any, predictions: Sequence[str], references: Sequence[str]) -> dict[str, Any]:
    """Return BLEU and, if WordNet is installed, METEOR; under the paper's protocol also of tokenized text."""
    language, has_wordnet = settings.target_lang, find_wordnet(settings.wordnet) is not None
    scored = bleu(predictions, references, target_lang=language)
    scores: dict[str, Any] = {"bleu": scored.score, "bleu_signature": scored.signature, "meteor": None}
    if has_wordnet:
        scores["meteor"] = meteor(predictions, references, wordnet=settings.wordnet)
    if settings.paper_protocol and find_spec("sacremoses"):
        scores["tokenized_bleu"] = paper_protocol.compute_tokenized_bleu(predictions, references, language)
        if has_wordnet:
            scores["tokenized_meteor"] = paper_protocol.compute_tokenized_meteor(
                predictions, references, language, settings.wordnet
            )
    return scores


class TranslationScorer:
    """Scores the consensus model of a Trainer on fixed pairs, given as text and as tokens."""

    def __init__(self, trainer: Any, text: Any, encoded: Any) -> None:
        self._trainer, self._encoded = trainer, encoded
        self._sources = [normalize_to_one_line(sentence) for sentence in text["source"]]
        self._references = [normalize_to_one_line(sentence) for sentence in text["target"]]

    def translate(self) -> list[str]:
        """Return the translations, on every worker. Collective."""
        # A batch takes as long as its longest row.
        order = np.argsort(-get_token_counts(self._encoded)[:, 0], kind="stable")
        with temporarily_set_attributes(self._trainer.args, predict_with_generate=True):
            tokens = self._trainer.predict(self._encoded.select(order)).predictions[np.argsort(order)]
        tokenizer = self._trainer.processing_class
        tokens = np.where(tokens < 0, tokenizer.pad_token_id, tokens)  # -100 is how the Trainer pads
        return list(map(normalize_to_one_line, tokenizer.batch_decode(tokens, skip_special_tokens=True)))

    def log_scores(self) -> None:
        """Translate, and put the scores into the Trainer's log as ``test_bleu`` and so on. Collective."""
        trainer, device = self._trainer, self._trainer.args.device
        # A loader draws a seed, which would change the dropout of the steps that follow.
        with torch.random.fork_rng([device] if device.type == "cuda" else []):
            predictions = self.translate()
        is_scorer = trainer.is_world_process_zero()
        scores = compute_scores(trainer.args, predictions, self._references) if is_scorer else {}
        scores = trainer.plugin.handler.gather(scores)[0]  # the others wait here, and not in a timed step
        trainer.log({f"test_{name}": scores[name] for name in SCORES if scores.get(name) is not None})

    def save_and_score(self, predictions: Sequence[str], folder: Path) -> dict[str, Any]:
        """Write sources.txt, predictions.txt and references.txt, and return the scores."""
        texts = {"sources": self._sources, "predictions": predictions, "references": self._references}
        for name, lines in texts.items():
            (folder / f"{name}.txt").write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        return compute_scores(self._trainer.args, predictions, self._references)
