"""``hf-decentral reproduce --script``: a user's edited copy of a task's script."""

import json
import shlex
from pathlib import Path
from unittest.mock import patch

import pytest

from hf_decentral.errors import CheckpointError, SettingsError
from hf_decentral.optimizers import algorithms
from hf_decentral.tools.experiments.catalog import TASKS
from hf_decentral.tools.experiments.joining import join_seeds
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.experiments.user_script import describe_script
from tests.cli.reproduce_command import commands, in_empty_folder, reproduce  # noqa: F401
from tests.scripts.launches import ROOT, SMALL

GPT2 = (ROOT / "scripts/pretrain_gpt2.py").read_text()
TRANSLATION = (ROOT / "scripts/finetune_translation.py").read_text()
COPY = Path("my code/edit-1.5.py")  # no module can have this name
FLAG = f"--script '{COPY}'"


def write_copy(text):
    COPY.parent.mkdir(exist_ok=True)
    COPY.write_text(text)


@pytest.mark.parametrize("flags", ["", "--hosts 2", "--link 100mbit", "--size quick"])
@pytest.mark.parametrize("task", TASKS)
def test_every_run_starts_the_copy(task, flags):
    write_copy(GPT2 if task == "gpt2" else TRANSLATION)
    started = commands(f"{task} {FLAG} {flags}")
    assert started and all(str(COPY.absolute()) in words for words in started)
    assert list(Path().rglob("*")) == [COPY.parent, COPY]


def test_submitted_jobs_get_the_copy():
    write_copy(GPT2)
    lines = reproduce(f"gpt2 {FLAG} --submit --dry-run").splitlines()
    jobs = [line for line in lines if line.startswith("sbatch")]
    assert len(jobs) > 1 and all(f"--script={COPY}" in job for job in jobs)


def test_a_queued_job_refuses_a_copy_that_was_edited_meanwhile():
    write_copy(GPT2)
    job = shlex.split(reproduce(f"gpt2 {FLAG} --submit --dry-run").rpartition("\nsbatch")[2].splitlines()[0])
    [pin] = [shlex.quote(word) for word in job if word.startswith("--submitted-script=")]
    assert commands(f"gpt2 {FLAG} {pin}")
    write_copy(f"{GPT2}# edited")
    with pytest.raises(SettingsError, match="edited since this job was submitted"):
        reproduce(f"gpt2 {FLAG} {pin}")


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        (None, "does not exist"),
        ("folder", "is a folder"),
        ("def main(:", "cannot be read as Python"),
        ("raise SystemExit('it trains')", "has no `Settings`"),
        (GPT2.partition("if __name__")[0], "__main__"),
        (GPT2.replace("import torch\n", "import not_installed\n"), "not_installed"),
        (GPT2.replace("    block_size: int", "    context: int"), "block_size"),
        (TRANSLATION, "refuses its flags"),
    ],
    ids=["missing", "folder", "syntax", "other", "unguarded", "import", "flag", "task"],
)
def test_an_unusable_script_is_refused_before_any_work(text, problem):
    if text == "folder":
        COPY.mkdir(parents=True)
    elif text is not None:
        write_copy(text)
    with pytest.raises(SettingsError, match=problem) as caught:
        reproduce(f"gpt2 {FLAG} --size quick")
    assert str(COPY) in str(caught.value) and str(caught.value).count("init --all") == 1
    assert not Path("runs").exists()


def test_an_edited_recipe_beside_the_copy_is_not_ignored_silently():
    write_copy(GPT2)
    recipe = COPY.parent / "recipes/gpt2_tiny_tuned.yaml"
    recipe.parent.mkdir()
    recipe.write_text("lr: 1")
    assert f"Your {recipe} differs" in reproduce(f"gpt2 {FLAG} --dry-run")
    assert all(f"--recipe={recipe}" in words for words in commands(f"gpt2 {FLAG} --recipe '{recipe}'"))


def test_the_hash_follows_the_files_that_the_script_reads():
    write_copy("import first")
    seen = {describe_script(COPY)}
    for name, text in (("first.py", "from second import x"), ("second.py", "x = 1"), ("edit-1.5.args", "-x")):
        (COPY.parent / name).write_text(text)
        assert describe_script(COPY) not in seen
        seen.add(describe_script(COPY))
    (COPY.parent / "unused.py").write_text("x = 2")
    assert describe_script(COPY) in seen


def test_an_edit_between_two_runs_is_noticed():
    write_copy(GPT2)
    experiment = ReproduceSettings("gpt2", script=COPY).build_experiment()
    experiment.check_script_is_unchanged()
    write_copy(GPT2 + "# edited\n")
    with pytest.raises(SettingsError, match=r"edit-1\.5\.py' has been edited"):
        experiment.check_script_is_unchanged()


@pytest.mark.exhaustive
@pytest.mark.processes
def test_an_edited_copy_trains_and_only_its_own_runs_are_reused():
    edited = GPT2.replace("import torch\n", "import torch\nfrom my_greeting import GREETING\n")
    edited = edited.replace("    # Data\n", '    name: str = option("Whom to greet.", "nobody")\n', 1)
    edited = edited.replace("    harness = Pre", "    print(GREETING, settings.name)\n    harness = Pre")
    write_copy(edited)
    (COPY.parent / "my_greeting.py").write_text("GREETING = 'Hello'")
    stock = "gpt2 --variants ring --workers 2 --steps 2 --output-dir out"
    small = shlex.join(SMALL)
    command = f"{stock} {FLAG} -- {small} --name Ada"

    reproduce(f"--prepare-only {command}")
    assert "Hello Ada" in Path("out/ring/preparation.txt").read_text()
    identity = describe_script(COPY)
    assert f"Trained by your script {identity}" in reproduce(command)
    assert Path("out/ring/log.txt").read_text().count("Hello Ada") == 2
    assert identity in json.loads(Path("out/report.json").read_text())["about"]
    assert "ring is finished already" in reproduce(command)

    with pytest.raises(CheckpointError, match=f"script was {identity} and is not set"):
        reproduce(f"{stock} -- {small}")
    write_copy(edited + "# edited\n")
    with pytest.raises(CheckpointError, match=f"script was {identity} and is {describe_script(COPY)}"):
        reproduce(command)

    other = Path("other")
    other.mkdir()
    for name in ("summary.json", "metrics.jsonl"):  # the same run, but without a record of a script
        (other / name).write_bytes(Path("out/ring", name).read_bytes())
    assert len(join_seeds([("mine", [Path("out/ring")]), ("stock", [other])])) == 2


CUSTOM_METHODS = """
from hf_decentral.optimizers.algorithms import TABLE, Algorithm

TABLE["my_timid"] = Algorithm("SGD with a weak pull", "a test", topology="lazy({topology})")


class MySgd(torch.optim.SGD):
    pass


def build_optimizer(settings, plugin, model):
    return MySgd(model.parameters(), lr=settings.lr)


if __name__"""


def test_a_variant_may_be_an_algorithm_of_the_script():
    write_copy(GPT2.replace("if __name__", CUSTOM_METHODS))
    with patch.dict(algorithms.TABLE):
        [words] = commands(f"gpt2 {FLAG} --variants my_timid")
        assert "--algorithm=my_timid" in words
        with pytest.raises(SettingsError, match="my_timid"):
            reproduce(f"gpt2 {FLAG} --variants my_timidd --dry-run")


@pytest.mark.exhaustive
@pytest.mark.processes
def test_the_report_names_the_optimizer_and_topology_that_the_script_has_built():
    edited = GPT2.replace("if __name__", CUSTOM_METHODS)
    write_copy(
        edited.replace("choose_plugin_settings())", "choose_plugin_settings() | {'topology': 'star'})")
    )
    reproduce(f"gpt2 --variants ring --workers 2 --steps 2 --output-dir out {FLAG} -- {shlex.join(SMALL)}")
    [method] = json.loads(Path("out/report.json").read_text())["methods"]
    assert method["label"] == "MySgd on star"
