"""The translation script, as a user starts it: both kinds of runs, scores that others find too, bad data."""

from __future__ import annotations

import json
import re
import subprocess
from pathlib import Path

import pytest
import torch
from huggingface_hub import hf_hub_download
from huggingface_hub.errors import LocalEntryNotFoundError
from transformers import AutoModelForSeq2SeqLM, AutoTokenizer

from hf_decentral.tools.text import bleu
from tests.scripts.launches import accelerate, begin, environment, finish, lines, summary_of
from tests.scripts.translation_runs import SCRIPT, pairs, translated, words
from tests.tools.text import small_wordnet
from tests.warm import PYTHON

pytestmark = [pytest.mark.processes, pytest.mark.timeout(300)]


def refused(output: Path, *arguments: str) -> str:
    code, text = finish(begin(words([PYTHON], output, *arguments), output), output)
    assert code == 1, text
    return text


@pytest.mark.ci_cells("ring")
@pytest.mark.parametrize(
    "flags", [["--topology=ring", "--optim=accumadam"], ["--topology=allreduce"]], ids=["ring", "allreduce"]
)
def test_a_run_with_scores_that_sacrebleu_finds_again(tmp_path: Path, flags: list[str]) -> None:
    output = tmp_path / "out"
    saving = ["--save_strategy=steps", "--save_steps=3", "--average_last=2"]
    summary = translated(accelerate("decentralized_aer.yaml", 2), output, *flags, *saving)
    said = output.with_suffix(".log").read_text()
    assert "Global batch: up to 300 tokens (150 a batch x gradient accumulation 1 x 2 processes)." in said
    for heading, figure in (("BLEU", f"{summary['bleu']:.2f}"), ("loss", f"{summary['val_loss']:.4f}")):
        assert re.search(rf"{heading} +\S +{figure} ", said), said
    assert (summary["workers"], summary["steps"]) == (2, 6)
    assert summary["topology"] == flags[0].split("=")[1]
    for name in ("bleu", "val_loss", "tokens", "step_seconds", "optim", "sent_bytes"):
        assert summary[name] is not None
    assert summary["settings"]["max_tokens"] == 300 and summary["settings"]["train_file"] is None
    assert summary["tokens"] > 0 and "tok:13a" in summary["bleu_signature"]
    again = subprocess.run(
        [PYTHON, "-m", "sacrebleu", "references.txt", "-i", "predictions.txt"],
        cwd=output, capture_output=True, text=True, check=True, env=environment(),
    )  # fmt: skip
    assert json.loads(again.stdout)["score"] == pytest.approx(summary["bleu"], abs=0.05)
    model, tokenizer = AutoModelForSeq2SeqLM.from_pretrained(output), AutoTokenizer.from_pretrained(output)
    assert model.config.attention_dropout == model.config.activation_dropout == 0.1
    assert summary["identity"]["model"].endswith("inner dropout 0.1")
    with torch.no_grad():
        assert (
            model(**tokenizer(["Open the file."], text_target=["Öffne sie."], return_tensors="pt")).loss > 0
        )


@pytest.mark.exhaustive
def test_it_resumes_where_it_stopped_and_fine_tunes_what_it_saved(tmp_path: Path) -> None:
    launcher, saving = accelerate("decentralized_aer.yaml", 2), ["--save_strategy=steps", "--save_steps=3"]
    common = ["--topology=ring", "--optim=dadamw", "--generation_max_length=3", *saving]
    # As released versions trained: the resumed run must take this from the checkpoint.
    whole = translated(launcher, tmp_path / "whole", *common, "--inner_dropout=0")
    stopped = tmp_path / "stopped"
    (tmp_path / "whole" / "checkpoint-3").rename((stopped.mkdir() or stopped) / "checkpoint-3")
    (stopped / "metrics.jsonl").write_text((tmp_path / "whole" / "metrics.jsonl").read_text())
    again = translated(launcher, stopped, *common, "--resume_from_checkpoint=True")
    assert again["val_loss"] == whole["val_loss"] and again["tokens"] == whole["tokens"]
    assert [line["step"] for line in lines(stopped)] == [line["step"] for line in lines(tmp_path / "whole")]
    assert again["sent_bytes"] >= whole["sent_bytes"] and again["identity"] == whole["identity"]
    assert again["settings"]["inner_dropout"] == 0
    assert lines(stopped)[-1]["val_loss"] == again["val_loss"]
    # Untrained or with a rate of 0 the model stays what it is: any number of workers translates alike.
    same = [f"--model={stopped}", "--max_steps=1", "--learning_rate=0"]
    alone = translated([PYTHON], tmp_path / "alone", *same, "--max_steps=0")
    assert (alone["steps"], alone["tokens"], alone["seconds"]) == (0, 0, 0)
    assert alone["workers"] == 1 and alone["topology"] == "allreduce"
    # as long as was asked for, and not as long as transformers takes by itself
    assert alone["settings"]["generation_max_length"] == 10
    three = translated(accelerate("decentralized_aer.yaml", 3), tmp_path / "three", *same, "--topology=ring")
    messages = [(tmp_path / name / "predictions.txt").read_text() for name in ("alone", "three")]
    assert messages[0] == messages[1] and three["bleu"] == alone["bleu"]
    # a mean over batches, which hold other rows where there are more workers
    assert three["val_loss"] == pytest.approx(alone["val_loss"], rel=1e-2)


def test_a_test_set_with_an_empty_reference_an_empty_source_and_a_copy(tmp_path: Path) -> None:
    train = [
        {"translation": {"en": f"Press key {k} twice.", "de": f"Taste {k} zweimal drücken."}}
        for k in range(40)
    ]
    test = [
        *train[:3],
        {"translation": {"en": "Save it.", "de": ""}},
        {"translation": {"en": "", "de": "Nichts."}},
    ]
    test.append({"translation": {"en": "word " * 90, "de": "word " * 90}})
    files = [
        f"--train_file={pairs(tmp_path / 'a.jsonl', train)}",
        f"--test_file={pairs(tmp_path / 'b.jsonl', test)}",
    ]
    summary = translated([PYTHON], tmp_path / "out", *files, "--max_steps=2", "--eval_strategy=steps")
    predictions, references = (
        (tmp_path / "out" / name).read_text("utf-8").splitlines()
        for name in ("predictions.txt", "references.txt")
    )
    assert references == [row["translation"]["de"].strip() for row in test] and len(predictions) == len(test)
    assert summary["bleu"] == pytest.approx(bleu(predictions, references, target_lang="de").score)
    assert "val_loss" not in summary
    log = (tmp_path / "out.log").read_text()
    assert summary["meteor"] is not None or log.index("WordNet was not found") < log.index("'loss'")
    wordnet = small_wordnet.packed(tmp_path / "nltk_data")
    summary = translated([PYTHON], tmp_path / "two", *files, f"--wordnet={wordnet}", "--max_steps=2")
    assert 0 <= summary["meteor"] <= 1


def test_bad_data_gives_a_short_error(tmp_path: Path) -> None:
    good = [{"translation": {"en": "One more time.", "de": "Noch einmal."}}] * 8
    other = pairs(tmp_path / "columns.jsonl", [{"left": "One.", "right": "Eins."}])
    assert "--source_column left --target_column right" in refused(tmp_path / "o1", f"--train_file={other}")
    path = tmp_path / "corrupt.jsonl"
    pairs(path, good)
    path.write_text(path.read_text() + "{broken\n")
    output = refused(tmp_path / "o2", f"--train_file={path}")
    assert "line 9" in output.lower() and "corrupt.jsonl" in output and "Traceback" not in output
    output = refused(
        tmp_path / "o3", f"--train_file={pairs(tmp_path / 'good.jsonl', good)}", "--target_lang=fr"
    )
    assert "'de'" in output
    assert "adam" in refused(tmp_path / "o4", "--optim=acumadam").lower()


@pytest.mark.exhaustive
def test_what_cannot_be_done_after_training_is_refused_before(tmp_path: Path) -> None:
    output = refused(tmp_path / "o1", "--average_last=2")  # and no checkpoints are saved
    assert "--save_strategy no" in output and "Traceback" not in output
    output = refused(tmp_path / "o2", f"--wordnet={tmp_path}")
    assert "METEOR needs WordNet" in output and str(tmp_path) in output
    output = refused(tmp_path / "o3", "--max_stepz", "3")
    assert "Unknown flag '--max_stepz'" in output and "--max_steps" in output and "Traceback" not in output
    output = refused(tmp_path / "o4", f"--model={tmp_path}")
    assert f"No translation model can be loaded from '{tmp_path}'" in output and "Traceback" not in output
    assert not (tmp_path / "o1").exists() and not (tmp_path / "o2").exists()


@pytest.fixture
def t5_small() -> Path:
    """The folder of the real model; the processes that tests launch are offline."""
    names = ("config.json", "tokenizer.json", "tokenizer_config.json", "model.safetensors")
    try:
        paths = [hf_hub_download("google-t5/t5-small", name) for name in names]
    except LocalEntryNotFoundError:
        pytest.skip("needs the Hugging Face Hub, to download google-t5/t5-small")
    return Path(paths[0]).parent


@pytest.mark.exhaustive
def test_two_workers_fine_tune_the_real_t5_small(tmp_path: Path, t5_small: Path) -> None:
    sentences = {
        "The house is wonderful.": "Das Haus ist wunderbar.",
        "We have a small garden and a big dog.": "Wir haben einen kleinen Garten und einen großen Hund.",
        "The file was not found.": "Die Datei wurde nicht gefunden.",
        "Please close the window.": "Bitte schließe das Fenster.",
    }
    data = pairs(tmp_path / "pairs.jsonl", [{"en": en, "de": de} for en, de in sentences.items()])
    output = tmp_path / "out"
    command = [
        *accelerate("decentralized_aer.yaml", 2), str(SCRIPT),
        f"--recipe={SCRIPT.parent}/recipes/t5_small.yaml",
        f"--model={t5_small}", f"--train_file={data}", f"--validation_file={data}", "--max_steps=2",
        "--warmup_steps=0", "--per_device_eval_batch_size=2", f"--output_dir={output}",
    ]  # fmt: skip
    summary = summary_of(begin(command, output), output)
    assert summary["settings"]["prefix"] == "translate English to German: "
    assert (summary["optim"], summary["topology"], summary["workers"]) == ("accumadam", "aer", 2)
    losses = [line["val_loss"] for line in lines(output) if "val_loss" in line]
    assert len(losses) == 2 and summary["val_loss"] == losses[-1] < losses[0]
    assert (output / "predictions.txt").read_text(encoding="utf-8").startswith("Das Haus ist wunderbar.\n")
    assert summary["bleu"] > 60
