"""What the recipes and the scripts' defaults resolve to, without training."""

from fractions import Fraction

import pytest
from transformers import MarianConfig, T5Config

from hf_decentral.errors import DecentralizedError, SettingsError
from hf_decentral.tools.experiments import paper
from hf_decentral.tools.experiments.pretraining_flags import split_batch
from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.text.models import get_task_prefix
from hf_decentral.utils.files import read_config_dict
from tests.scripts.launches import CONFIGS, refused, script
from tests.scripts.recipe_files import RECIPES

PAPER = f"--recipe={RECIPES / 'gpt2_small_paper.yaml'}"


@pytest.mark.parametrize(
    ("name", "beta2"),
    [
        ("transformer_tiny", 0.98),
        ("transformer_tiny_tuned", 0.98),
        ("transformer_base_paper", 0.98),
        ("t5_small", 0.999),
    ],
)
def test_the_baseline_s_launch_file_gets_adam(translation, monkeypatch, name, beta2):
    flags = [f"--recipe={RECIPES / name}.yaml"]
    assert parse_flags_and_recipe(translation.Settings, flags).optim == "accumadam"
    monkeypatch.setenv("DECENTRAL_CONFIG", str(CONFIGS / "allreduce.yaml"))
    baseline = parse_flags_and_recipe(translation.Settings, flags)
    assert (baseline.optim, baseline.adam_beta2, baseline.topology) == ("adam", beta2, None)


def test_no_recipe_leaves_its_window_or_horizon_to_a_default():
    recipes = {
        file.relative_to(RECIPES).as_posix(): read_config_dict(file) for file in RECIPES.rglob("*.yaml")
    }
    assert {name: (values.get("accum"), values.get("horizon")) for name, values in recipes.items()} == {
        "gpt2_tiny.yaml": (4, "windows"),
        "gpt2_tiny_tuned.yaml": (2, "steps"),
        "gpt2_quick.yaml": (4, "windows"),
        "gpt2_10m.yaml": (4, "windows"),
        "gpt2_medium.yaml": (2, "steps"),
        "gpt2_long.yaml": (4, "windows"),
        "gpt2_small_paper.yaml": (8, "windows"),
        "t5_small.yaml": (4, "steps"),
        "t5_small_quick.yaml": (4, "short"),
        "transformer_tiny.yaml": (4, "steps"),
        "transformer_tiny_tuned.yaml": (2, "steps"),
        "transformer_base_paper.yaml": (8, "windows"),
        "transformer_base_times.yaml": (8, "windows"),
        "transformer_big_paper.yaml": (8, "windows"),
        "former/transformer_base_paper.yaml": (4, "windows"),
    }


@pytest.mark.parametrize("workers", [4, 16])
@pytest.mark.parametrize(
    ("task", "size", "published"),
    [
        ("gpt2", "paper", "gpt2"),  # reproduce.sbatch runs these sizes
        ("translation", "paper", "translation"),
        ("translation", "paper-en-fr", "translation-en-fr"),
    ],
)
def test_the_paper_s_runs_take_its_window_on_any_workers(
    translation, tmp_path, task, size, published, workers
):
    settings = ReproduceSettings(task, size=size, variants="aer", workers=workers, output_dir=tmp_path)
    experiment = settings.build_experiment()
    _, *flags = experiment.build_script_command(*experiment.list_jobs())
    s = parse_flags_and_recipe((script() if task == "gpt2" else translation).Settings, flags)
    theirs = paper.PUBLISHED[published].method_settings["accumadam"]
    assert (s.accum, s.horizon) == (theirs["accum"], theirs["horizon"]) == (8, "windows")


def test_the_authors_betas_for_gpt2():
    betas = [
        parse_flags_and_recipe(script().Settings, [PAPER, f"--topology={name}"]).beta2
        for name in ("aer", "allreduce")
    ]
    assert betas == [0.98, 0.95]


def test_the_global_batch_does_not_depend_on_the_workers():
    gpt2 = script()
    s = parse_flags_and_recipe(gpt2.Settings, [PAPER])
    splits = [split_batch(s, workers) for workers in (1, 8, 13, 16, 32, 64)]
    assert splits == [(30, 16), (30, 2), (Fraction(480, 26), 2), (30, 1), (15, 1), (7.5, 1)]
    with pytest.raises(SettingsError, match="Give 512"):
        split_batch(s, 512)
    explicit = parse_flags_and_recipe(
        gpt2.Settings, [PAPER, "--batch_size=4", "--gradient_accumulation_steps=3"]
    )
    assert split_batch(explicit, 64) == (4, 3)


def test_fine_tuning_has_its_own_defaults(translation):
    cases = ([], ["--model=m"], ["--model=m", "--warmup_steps=4000", "--learning_rate=0"])
    parsed = [parse_flags_and_recipe(translation.Settings, flags) for flags in cases]
    assert [(s.learning_rate, s.get_warmup_steps(200)) for s in parsed] == [
        (7e-4, 4000),
        (5e-5, 12),
        (0, 4000),
    ]


def test_values_for_the_trainer_s_own_flags(translation, tmp_path):
    (tmp_path / "r.yaml").write_text(
        "save_strategy: no\nreport_to: []\nresume_from_checkpoint: false\nhosts: [4, 2]\n"
        "target_lang: no\nlr_scheduler_kwargs: {min_lr: 1e-5}\n"
    )
    s = parse_flags_and_recipe(translation.Settings, [f"--recipe={tmp_path / 'r.yaml'}"])
    assert (s.save_strategy, s.report_to, s.resume_from_checkpoint) == ("no", [], False)
    assert (s.hosts, s.target_lang, s.lr_scheduler_kwargs) == ("4,2", "no", {"min_lr": 1e-5})


def test_a_missing_prefix_is_warned_of_and_a_given_one_is_saved(tmp_path, caplog):
    caplog.set_level("WARNING", "hf_decentral.tools.text.models")
    assert get_task_prefix(MarianConfig(), "de", "en") == "" and not caplog.text
    config = T5Config()
    assert get_task_prefix(config, "de", "en") == "" and "--prefix" in caplog.text
    assert get_task_prefix(config, "de", "en", "to English: ") == "to English: "
    config.save_pretrained(tmp_path)
    assert get_task_prefix(T5Config.from_pretrained(tmp_path), "de_DE", "EN") == "to English: "


@pytest.mark.parametrize(
    "flag", ["--lr=-1", "--beta2=98", "--mixed_precision=off", "--optim=adamm", "--n_embd=15"]
)
def test_bad_values_are_refused_before_the_data_is_read(tmp_path, flag):
    assert flag[2:].split("=")[0] in refused(tmp_path / "out", flag, "--dataset=./absent")


def test_prepare_only_fills_the_cache_and_starts_no_run(translation, tmp_path, capsys):
    small = {script(): ["--tokenizer=bpe:300"], translation: ["--size=tiny", "--max_samples=20"]}
    for module, flags in small.items():
        cache = tmp_path / module.__name__
        module.main([*flags, "--prepare_only", f"--cache_dir={cache}", f"--output_dir={tmp_path / 'out'}"])
        assert "Prepared" in capsys.readouterr().out and list(cache.rglob("tokenizer.json"))
    assert not (tmp_path / "out").exists()


def test_eval_only_does_not_overwrite_a_trained_run(translation, tmp_path):
    T5Config().save_pretrained(tmp_path)
    with pytest.raises(DecentralizedError, match="a new --output_dir"):
        translation.main(["--eval_only", f"--model={tmp_path}", f"--output_dir={tmp_path}"])
