"""Plain gossip in the paper's recipes takes buckets of 25 MB. Other methods and older runs keep theirs."""

import json
from pathlib import Path

import pytest
from accelerate import Accelerator

from hf_decentral import DecentralizedPlugin
from hf_decentral.tools.experiments import PretrainingHarness
from hf_decentral.tools.experiments.compare import list_setup_mismatches
from hf_decentral.tools.experiments.recipe import parse_flags_and_recipe
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.experiments.results import FinishedRun
from hf_decentral.tools.experiments.resume import RunFolderState
from hf_decentral.tools.experiments.translation_flags import restore_settings
from hf_decentral.trainer.arguments import resolve_training_settings
from tests.scripts import launches, translation_runs
from tests.scripts.recipe_files import RECIPES

BIG = f"--recipe={RECIPES / 'transformer_big_paper.yaml'}"


def read_bucket_mb(script, *flags):
    settings = restore_settings(parse_flags_and_recipe(script.Settings, flags), flags)
    return resolve_training_settings(settings).bucket_mb


@pytest.mark.parametrize("name", ["base_paper", "big_paper", "base_times"])
def test_only_plain_gossip_takes_large_buckets(translation, name):
    recipe = f"--recipe={RECIPES / f'transformer_{name}.yaml'}"
    expected = {
        "--topology=aer": 25,
        "--topology=complete --optim=dadam": 25,
        "--topology=aer --bucket_mb=8": 8,
        "--topology=aer --averaging=int4 --optim=dadam": 4,
        "--topology=auto": 4,
        "--topology=allreduce": 4,
        "--topology=allreduce --averaging=int4": 4,
    }
    assert {flags: read_bucket_mb(translation, recipe, *flags.split()) for flags in expected} == expected


def test_the_environment_s_size_and_other_recipes_stay(translation, monkeypatch):
    assert read_bucket_mb(translation, f"--recipe={RECIPES / 'transformer_tiny.yaml'}", "--topology=aer") == 4
    monkeypatch.setenv("DECENTRAL_BUCKET_MB", "8")
    assert read_bucket_mb(translation, BIG, "--topology=aer") == 8


def test_a_translation_run_resumes_with_its_own_buckets(translation, tmp_path):
    flags = [*translation_runs.SMALL, "--paper_protocol", "--topology=aer", f"--output_dir={tmp_path}"]
    flags += ["--max_samples=200", "--max_steps=1", "--save_strategy=steps", "--save_steps=1"]
    trainer = translation_runs.set_up_translation(*flags).trainer
    trainer.train()
    assert trainer.plugin.handler.config.bucket_mb == 25
    flags.append("--resume_from_checkpoint=true")
    assert read_bucket_mb(translation, *flags) == 25

    record = tmp_path / "checkpoint-1" / "trainer_state.json"
    state = json.loads(record.read_text())
    del state["stateful_callbacks"]["KeptFlags"]["attributes"]["bucket_mb"]  # as in release 0.7.0
    record.write_text(json.dumps(state))
    assert read_bucket_mb(translation, *flags) == 4


@pytest.mark.usefixtures("translation")  # which resets Accelerate's state
@pytest.mark.parametrize(
    ("flag", "saved", "expected"),
    [("--seed=0", None, 25), ("--resume", 25, 25), ("--resume", None, 4), ("--auto_resume", None, 4)],
)
def test_a_gpt2_run_resumes_with_its_own_buckets(tmp_path, flag, saved, expected):
    script = launches.script()
    (tmp_path / "settings.json").write_text(json.dumps({"paper_protocol": True, "bucket_mb": saved}))
    flags = [f"--recipe={RECIPES / 'gpt2_small_paper.yaml'}", "--topology=aer", f"--output_dir={tmp_path}"]
    flags += ["--mixed_precision=no", "--compile=false", flag]
    harness = PretrainingHarness(parse_flags_and_recipe(script.Settings, flags))
    accelerator = Accelerator(**harness.set_up_process())
    plugin = DecentralizedPlugin(**harness.choose_plugin_settings()).attach(accelerator)
    assert plugin.handler.config.bucket_mb == expected


def test_timed_runs_from_before_the_protocol_are_kept_and_compare(tmp_path):
    experiment = ReproduceSettings("translation", size="times", output_dir=tmp_path).build_experiment()
    job = experiment.list_jobs()[0]
    state = RunFolderState(experiment, job, "platform")
    older = {name: value for name, value in state.settings.items() if name != "paper_protocol"}
    Path(job.folder, "checkpoint-1").mkdir(parents=True)
    Path(job.folder, "job.json").write_text(json.dumps(older))
    assert not state.list_changed_settings()

    old = FinishedRun("old", {"settings": {"time_only": True}}, [])
    new = FinishedRun("new", {"settings": {"time_only": True, "paper_protocol": True}}, [])
    assert not list_setup_mismatches(old, new)
