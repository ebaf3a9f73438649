"""The paper's translation recipes, against the authors' files for 16 workers, and their scores over time."""

import shutil
from pathlib import Path

import datasets
import pytest
from safetensors.torch import load_file

from hf_decentral.tools.experiments import paper
from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.experiments.results import FinishedRun, MethodRuns, read_run
from hf_decentral.tools.experiments.translation_scores import SCORES
from hf_decentral.tools.text import encoding, metrics, paper_protocol, tokenizer
from hf_decentral.tools.text import pairs as text_pairs
from tests.scripts.launches import begin, summary_of, torchrun
from tests.scripts.recipe_files import RECIPES
from tests.scripts.translation_runs import SCRIPT, pairs, set_up_translation
from tests.tools.text import small_wordnet
from tests.tools.text.pair_files import save_pairs


def list_settings(script, size):
    """Return the settings with which the script runs each default method of a size."""
    experiment = ReproduceSettings("translation", size=size).build_experiment()
    commands = map(experiment.build_script_command, experiment.list_jobs())
    return [parse_flags_and_recipe(script.Settings, command[1:]) for command in commands]


@pytest.mark.parametrize(
    ("size", "dadam_rate", "common", "bleu"),
    [
        ("paper", 4e-3, ("de", "base", None, 24, 37120, 100), [27.79, 27.71, 27.80, 27.58, 27.60]),
        ("paper-en-fr", 2.5e-3, ("fr", "big", 0.1, 5, 32000, 1333), [45.70, 46.05, 46.18, 45.60, 45.65]),
    ],
)
def test_a_paper_size_trains_the_rows_of_table_2(
    translation, tmp_path, monkeypatch, size, dadam_rate, common, bleu
):
    monkeypatch.chdir(tmp_path)
    rows = list_settings(translation, size)
    assert [(s.topology, s.optim, s.learning_rate, s.adam_beta1, s.adam_beta2) for s in rows] == [
        ("allreduce", "adam", 7e-4, 0.9, 0.98),
        ("aer", "accumadam", 7e-4, 0.9, 0.999),
        ("complete", "accumadam", 7e-4, 0.9, 0.999),
        ("aer", "adamw", dadam_rate, 0.974, 0.999),
        ("complete", "adamw", dadam_rate, 0.974, 0.999),
    ]
    names = ("target_lang", "size", "dropout", "num_train_epochs", "vocabulary_size", "validation_stride")
    for s in rows:
        assert tuple(getattr(s, name) for name in names) == common
        assert s.accum == 8 and s.score_during_training and not s.fp16 and not s.weight_decay
    ended = {"workers": 16, "steps": 1, "tokens": 25_000, "tf32": True}
    runs = [FinishedRun("run", {**ended, "settings": s.to_dict()}, []) for s in rows]
    assert paper.list_differences_from_paper(runs[0], runs[1:])[:-1] == []
    matches = [paper.match_published_results([MethodRuns([run])]) for run in runs]
    assert [figure.mean for found in matches for _, figure in found if figure.metric == "bleu"] == bleu


@pytest.mark.parametrize(
    ("flags", "rate"),
    [
        ("--optim=dadam", 4e-3),
        ("--optim=adamw_torch --topology=ring", 4e-3),
        ("--optim=adamw_torch", 7e-4),
        ("--optim=accumadamw", 7e-4),
        ("--optim=dadam --learning_rate=1e-3", 1e-3),
    ],
)
def test_dadam_s_section_applies_to_gossip_with_plain_adam(translation, flags, rate):
    arguments = [f"--recipe={RECIPES / 'transformer_base_paper.yaml'}", *flags.split()]
    assert parse_flags_and_recipe(translation.Settings, arguments).learning_rate == rate


def test_tokenized_meteor_ignores_the_kind_of_quotes_and_splits_hyphens(tmp_path):
    wordnet = str(small_wordnet.packed(tmp_path))
    ours, theirs = ["Der «EU-Gipfel» endet."], ["Der „EU-Gipfel“ endet."]
    # Ten tokens match in one chunk: nltk splits the hyphen's @-@ into three.
    assert paper_protocol.compute_tokenized_meteor(ours, theirs, "de", wordnet) == pytest.approx(
        1 - 0.5 / 10**3
    )
    assert metrics.meteor(ours, theirs, wordnet=wordnet) < 0.99


def stat_files(folder):
    return {path: (path.stat().st_ino, path.stat().st_mtime_ns) for path in Path(folder).rglob("*")}


def test_prepare_only_leaves_no_work_and_does_not_touch_a_saved_dataset(translation, tmp_path, monkeypatch):
    saved = save_pairs(tmp_path / "saved", splits=("train", "test"))
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "cache")
    flags = [f"--recipe={RECIPES / 'transformer_base_paper.yaml'}", "--size=tiny", f"--dataset_name={saved}"]
    flags += [
        f"--cache_dir={tmp_path / 'cache'}",
        "--max_predict_samples=5",
        f"--output_dir={tmp_path / 'out'}",
    ]
    untouched = stat_files(saved)
    translation.main([*flags, "--prepare_only"])
    assert stat_files(saved) == untouched
    (tmp_path / "out").mkdir()  # as the Trainer will
    prepared = stat_files(tmp_path)
    work = {
        text_pairs: ("_extract_pairs", "_find_blank_pairs"),
        tokenizer: ("_hash_sentences", "_train_bpe"),
        encoding: ("_tokenize_batch", "_count_truncated"),
    }
    for module, names in work.items():
        for name in names:
            monkeypatch.setattr(module, name, lambda *_, name=name, **__: pytest.fail(f"{name} ran again"))
    trainer = set_up_translation(*flags, "--seed=1", "--optim=dadam").trainer
    tokenized = {
        "train": trainer.train_dataset,
        "validation": trainer.eval_dataset,
        "test": trainer.scorer._encoded,
    }
    assert {name: len(tokens) for name, tokens in tokenized.items()} == {
        "train": 297,
        "validation": 2,
        "test": 5,
    }
    assert stat_files(tmp_path) == prepared


@pytest.mark.exhaustive
@pytest.mark.processes
def test_scores_over_time_survive_a_resume_and_do_not_change_the_training(tmp_path):
    rows = [{"en": f"Key {k}.", "fr": "oui " * 7} for k in range(40)]  # so easy that a few steps score
    command = [
        *torchrun(2), str(SCRIPT), f"--recipe={RECIPES / 'transformer_big_paper.yaml'}", "--size=tiny",
        f"--dataset_name={tmp_path / 'pairs'}", "--validation_stride=10", "--max_tokens=200", "--max_steps=9",
        "--max_target_length=8", "--warmup_steps=2", "--eval_steps=3", "--save_steps=3",
        "--save_total_limit=3", "--report_to=none", "--learning_rate=5e-3",
        f"--wordnet={small_wordnet.packed(tmp_path)}",
    ]  # fmt: skip
    (tmp_path / "pairs").mkdir()
    pairs(tmp_path / "pairs/train.jsonl", rows)
    pairs(tmp_path / "pairs/test.jsonl", rows[:3])

    def train(name, *flags):
        output = tmp_path / name
        summary_of(begin([*command, f"--output_dir={output}", *flags], output), output)
        return read_run(output)

    whole = train("whole")
    assert whole.get("topology") == "aer" and "36 train" in whole.summary["identity"]["data"]
    assert whole.summary["bleu"] > 0 and whole.summary["tokenized_meteor"] > 0
    for name in SCORES:
        steps, scores = whole.get_metric_curve("step", name)
        assert steps == [3, 6, 9] and scores[-1] == whole.summary[name]
        # The clock has stood since the step's validation.
        assert whole.get_metric_curve("seconds", name)[0] == whole.get_metric_curve("seconds", "val_loss")[0]
    seconds = {
        line["step"]: line["seconds"] for line in whole.metrics
    }  # a step's last line follows its scoring
    assert list(seconds.values()) == whole.get_metric_curve("seconds", "bleu")[0]
    assert whole.summary["seconds"] == seconds[9]

    for name, flags in (("resumed", ()), ("unscored", ("--score_during_training=false",))):
        shutil.copytree(tmp_path / "whole/checkpoint-3", tmp_path / name / "checkpoint-3")
        shutil.copy(tmp_path / "whole/metrics.jsonl", tmp_path / name)
        train(name, "--resume_from_checkpoint=true", *flags)
        ours, expected = (load_file(tmp_path / folder / "model.safetensors") for folder in (name, "whole"))
        assert all(ours[key].equal(expected[key]) for key in expected)
    resumed = read_run(tmp_path / "resumed")
    assert all(
        resumed.get_metric_curve("step", name) == whole.get_metric_curve("step", name) for name in SCORES
    )
    times = resumed.get_metric_curve("seconds", "bleu")[0]
    assert seconds[3] == times[0] < times[1] < times[2]
