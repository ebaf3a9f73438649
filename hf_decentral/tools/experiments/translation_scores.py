"""Translate the test pairs with a Trainer's model and score them, during training and at its end."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from numbers import Real
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hf_decentral.errors import DataError
from hf_decentral.tools.experiments.run_folder import check_loss
from hf_decentral.tools.text import BleuMetric, get_language_id, get_token_counts, paper_protocol
from hf_decentral.tools.text.metrics import find_wordnet, get_meteor_unavailable_warning
from hf_decentral.tools.text.pairs import normalize_to_one_line
from hf_decentral.utils.patching import temporarily_set_attributes

logger = logging.getLogger(__name__)

SCORES = ("bleu", "tokenized_bleu", "meteor", "tokenized_meteor")
_MAX_REFERENCE_CHARACTERS = 100_000  # a reference is scored whole, and METEOR stems each of its words


def check_scoring(settings: Any) -> None:
    """Check before training that translations can be scored, and warn if METEOR will be left out.

    Args:
        settings: the flags of finetune_translation.py.
    """
    BleuMetric(settings.target_lang).compute(predictions=["-"], references=["-"])
    warning = get_meteor_unavailable_warning(settings.wordnet)
    if warning and settings.process_index == 0:  # worker 0 scores
        logger.warning(warning)


class TranslationScorer:
    """Scores the consensus model of a Trainer on fixed pairs, given as text and as tokens."""

    def __init__(self, trainer: Any, text: Any, encoded: Any) -> None:
        self._trainer = trainer
        self._encoded = encoded
        self._sources = [normalize_to_one_line(sentence) for sentence in text["source"]]
        self._references = [normalize_to_one_line(sentence) for sentence in text["target"]]
        for number, reference in enumerate(self._references, start=1):
            if len(reference) > _MAX_REFERENCE_CHARACTERS:
                raise DataError(
                    f"the target of scored pair {number} has {len(reference):,} characters",
                    f"expected at most {_MAX_REFERENCE_CHARACTERS:,}",
                    "remove the pair, or split it into sentences",
                )

    def translate(self) -> list[str]:
        """Return the translations, on every worker. Collective."""
        # A batch takes as long as its longest row.
        order = np.argsort(-get_token_counts(self._encoded)[:, 0], kind="stable")
        with temporarily_set_attributes(self._trainer.args, predict_with_generate=True):
            output = self._trainer.predict(self._encoded.select(order))
        if not self._trainer.is_in_train:  # without validation pairs, nothing else has checked a --model
            check_loss(output.metrics.get("test_loss", 0), self._trainer.state.global_step, "--learning_rate")
        tokens = output.predictions[np.argsort(order)]
        tokenizer = self._trainer.processing_class
        tokens = np.where(tokens < 0, tokenizer.pad_token_id, tokens)  # -100 is how the Trainer pads
        language_id = get_language_id(tokenizer, self._trainer.args.target_lang)
        if language_id is not None:  # M2M100's tokenizer may not count it among the special tokens
            tokens = np.where(tokens == language_id, tokenizer.pad_token_id, tokens)
        return list(map(normalize_to_one_line, tokenizer.batch_decode(tokens, skip_special_tokens=True)))

    def log_scores(self) -> None:
        """Translate, and put the scores into the Trainer's log as ``test_bleu`` and so on. Collective."""
        trainer = self._trainer
        device = self._trainer.args.device
        # A loader draws a seed, which would change the dropout of the steps that follow.
        with torch.random.fork_rng([device] if device.type == "cuda" else []):
            predictions = self.translate()
        is_scorer = trainer.is_world_process_zero()
        scores = self._compute_scores(predictions) if is_scorer else {}
        names = dict.fromkeys([*SCORES, *scores])
        logs = {f"test_{name}": float(scores[name]) for name in names if isinstance(scores.get(name), Real)}
        trainer.log(trainer.plugin.handler.gather(logs)[0])  # the others wait here, and not in a timed step

    def save_and_score(self, predictions: Sequence[str], folder: Path) -> dict[str, Any]:
        """Write sources.txt, predictions.txt and references.txt, and return the scores."""
        texts = {"sources": self._sources, "predictions": predictions, "references": self._references}
        for name, lines in texts.items():
            (folder / f"{name}.txt").write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")
        return self._compute_scores(predictions)

    def _compute_scores(self, predictions: Sequence[str]) -> dict[str, Any]:
        """Return the Trainer's scores, and under the paper's protocol those that compare with the paper's."""
        args = self._trainer.args
        references = self._references
        scores = dict(self._trainer.compute_scores(list(predictions), references))
        if args.paper_protocol:
            language = args.target_lang
            scores["tokenized_bleu"] = paper_protocol.compute_tokenized_bleu(
                predictions, references, language
            )
            if find_wordnet(args.wordnet):
                scores["tokenized_meteor"] = paper_protocol.compute_tokenized_meteor(
                    predictions, references, language, args.wordnet
                )
        return scores
