"""BLEU and METEOR as metrics of `evaluate`."""

from __future__ import annotations

import socket

import evaluate
import numpy as np
import pytest

from hf_decentral.tools.text import BleuMetric, MeteorMetric, bleu, meteor
from tests.tools.text import small_wordnet

PREDICTIONS = ["the auto stopped on the mat", "it rains in the north today", "", "None"]
REFERENCES = ["the car stopped on the mat", "it rains up north today", "nothing at all", "None"]
SEVERAL = [[REFERENCES[0], "the car did stop"], *([reference] for reference in REFERENCES[1:])]


@pytest.mark.parametrize(("language", "references"), [("de", REFERENCES), ("zh", SEVERAL)])
def test_they_give_the_functions_scores_without_a_network_or_cache(
    tmp_path, monkeypatch, language, references
):
    wordnet = small_wordnet.packed(tmp_path)
    (tmp_path / "home").touch()  # not even root can create a folder in a file
    for name in ("HF_METRICS_CACHE", "HF_MODULES_CACHE"):
        monkeypatch.setattr(evaluate.config, name, str(tmp_path / "home" / "cache"))
    monkeypatch.setattr(evaluate.config, "HF_EVALUATE_OFFLINE", False)
    requests = []
    monkeypatch.setattr(socket, "getaddrinfo", lambda *address, **_: requests.append(address) or [])

    metrics = evaluate.combine([BleuMetric(language), MeteorMetric(wordnet)])
    scores = metrics.compute(predictions=PREDICTIONS, references=references)

    expected = bleu(PREDICTIONS, references, target_lang=language)
    assert expected.score > 1 and not requests
    assert scores == {
        "bleu": expected.score,
        "bleu_signature": expected.signature,
        "meteor": meteor(PREDICTIONS, references, wordnet=wordnet),
    }


def test_two_metrics_that_are_fed_in_turn_keep_their_own_sentences():
    imperfect = BleuMetric()
    perfect = BleuMetric()
    for prediction, reference in zip(PREDICTIONS, REFERENCES, strict=True):
        imperfect.add(prediction=prediction, reference=reference)
        perfect.add(prediction=reference, reference=reference)
    assert imperfect.compute()["bleu"] == bleu(PREDICTIONS, REFERENCES).score
    assert perfect.compute()["bleu"] == pytest.approx(100)


def test_scoring_during_training_leaves_the_random_state_alone():
    np.random.seed(0)
    BleuMetric().compute(predictions=PREDICTIONS, references=REFERENCES)
    assert np.random.random() == np.random.RandomState(0).random()
