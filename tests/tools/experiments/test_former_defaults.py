"""The runs that an earlier release began keep its settings; see fixtures/write_paper_runs.py."""

import json
import shlex
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from hf_decentral.errors import CheckpointError
from hf_decentral.tools.experiments.catalog import TASKS
from hf_decentral.tools.experiments.experiment import choose_size_preset
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from tests.cli.reproduce_command import commands, reproduce
from tests.fixtures.write_paper_runs import COMMAND, SCRIPT_FLAGS
from tests.scripts.launches import ROOT, begin, summary_of, torchrun

ARGUMENTS = COMMAND.removeprefix("reproduce ")
RECIPES = ROOT / "scripts" / "recipes"
CHANGED = ("num_train_epochs", "accum", "fp16", "eval_steps")


@pytest.fixture(autouse=True)
def in_folder_of_the_release(tmp_path, monkeypatch):
    shutil.unpack_archive(ROOT / "tests/fixtures/released_7e5d9ba/translation_paper.zip", tmp_path)
    monkeypatch.chdir(tmp_path)


def read_json(path):
    return json.loads(Path(path).read_text())


def test_repeating_the_command_resumes_with_the_former_recipe(caplog):
    caplog.set_level("INFO", logger="hf_decentral")
    (command,) = commands(ARGUMENTS)
    assert f"--recipe={RECIPES / 'former/transformer_base_paper.yaml'}" in command
    assert "--output_dir=out/aer" in command and "resume_from_checkpoint" in shlex.join(command)
    assert "another --output-dir" in caplog.text
    assert commands(f"--overwrite {ARGUMENTS}") == [command]
    with pytest.raises(CheckpointError, match="num_train_epochs was 20 and is 24"):
        commands(f"{ARGUMENTS} --num_train_epochs 24")


def test_added_seeds_compare_with_the_former_runs_and_another_folder_has_the_paper_s():
    added = commands(f"--seeds 2 {ARGUMENTS}")
    assert len(added) == 4 and all("recipes/former/" in shlex.join(command) for command in added)
    new = commands(ARGUMENTS.replace("--output-dir out", "--output-dir new"))
    assert len(new) == 5 and not any("recipes/former/" in shlex.join(command) for command in new)


def test_a_folder_of_the_present_recipe_keeps_that():
    for record in Path("out").glob("*/job.json"):
        record.write_text(json.dumps(read_json(record) | {"former_recipe": "former/some.yaml"}))
    assert (
        choose_size_preset("translation", "paper", Path("out"), None).recipe == "transformer_base_paper.yaml"
    )


def test_naming_the_bundled_recipe_resumes_too():
    (command,) = commands(f"--recipe {RECIPES / 'transformer_base_paper.yaml'} {ARGUMENTS}")
    assert f"--recipe={RECIPES / 'former/transformer_base_paper.yaml'}" in command


def test_runs_of_an_unrelated_recipe_do_not_bring_back_the_former_one():
    for record in Path("out").glob("*/job.json"):
        record.write_text(json.dumps({"size": "tiny", "max_steps": "10"}))
    preset = choose_size_preset("translation", "paper", Path("out"), None)
    assert preset.recipe == "transformer_base_paper.yaml"


@pytest.mark.parametrize(("task", "recipe"), [("gpt2", None), ("translation", RECIPES / "t5_small.yaml")])
def test_a_run_in_4_bits_stays_in_the_comparison_of_its_folder(task, recipe):
    def list_variants():
        settings = ReproduceSettings(task, size="paper", recipe=recipe, output_dir=Path("out"))
        return tuple(settings.build_experiment().variants)

    rows = TASKS[task].sizes["paper"].variants
    assert list_variants() == (*rows, "allreduce+int4")
    Path("out/allreduce_int4/summary.json").unlink()  # as if it had never started
    assert list_variants() == rows


@pytest.mark.parametrize(
    ("task", "recipe", "checkpoint"),
    [("gpt2", "gpt2_tiny", "checkpoints/step_00000005"), ("translation", "transformer_tiny", "checkpoint-5")],
)
def test_a_tiny_run_from_before_the_tuning_resumes_with_its_settings(caplog, task, recipe, checkpoint):
    caplog.set_level("INFO", logger="hf_decentral")
    same = f"{task} --size tiny --hosts 2 --workers 4 --variants aer"  # with which 0.5.0 wrote the record
    assert f"{recipe}_tuned.yaml" in reproduce(f"{same} --dry-run")
    run = Path(f"runs/{task}-tiny/aer")
    (run / checkpoint).mkdir(parents=True)
    (run / checkpoint / "decentral.json").write_text("{}")
    shutil.copy(ROOT / f"tests/fixtures/released_0.5.0/{task}_tiny_job.json", run / "job.json")
    resumed, added = map(shlex.join, commands(f"{same} --seeds 2"))
    assert "--resume" in resumed and f"{recipe}.yaml" in resumed and f"{recipe}.yaml" in added
    assert "--size tiny-untuned" in caplog.text


@pytest.mark.processes
def test_the_script_resumes_as_the_run_began_and_the_report_has_all_runs():
    output = Path("out/aer")
    command = [
        *torchrun(2), str(ROOT / "scripts/finetune_translation.py"), *SCRIPT_FLAGS.split(),
        f"--recipe={RECIPES / 'transformer_base_paper.yaml'}", "--dataset_name=pairs", "--model=model",
        "--topology=aer", "--hosts=1,1", "--seed=0", f"--output_dir={output}",
        "--resume_from_checkpoint=true",
    ]  # fmt: skip
    summary, expected = summary_of(begin(command, output), output), read_json("expected/summary.json")
    assert summary["steps"] == expected["steps"] and summary["identity"] == expected["identity"]
    assert [summary["settings"][name] for name in CHANGED] == [20, 4, True, 2000]
    assert (
        not summary["settings"]["tf32"] and "resumes with the settings of" in Path("out/aer.log").read_text()
    )
    weights = [load_file(f"{folder}/model.safetensors") for folder in (output, "expected")]
    torch.testing.assert_close(*weights, rtol=0, atol=1e-4)
    # So a further resume keeps the former recipe too.
    state = read_json(output / f"checkpoint-{summary['steps']}/trainer_state.json")
    assert not state["stateful_callbacks"]["KeptFlags"]["attributes"]["former_recipe"]
    reproduce(ARGUMENTS)
    assert [run["averaging"] for run in read_json("out/report.json")["runs"]] == ["plain", "plain", "int4"]
