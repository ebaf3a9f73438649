"""``hf-decentral reproduce``: its commands, what it refuses, and what it reuses."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from typer.testing import CliRunner

from hf_decentral.cli.app import build_app
from hf_decentral.errors import CheckpointError, DecentralizedError, DivergenceError, LaunchError
from hf_decentral.tools.experiments import launchers
from hf_decentral.tools.experiments.catalog import TASKS
from hf_decentral.tools.experiments.report import load_comparison
from hf_decentral.tools.experiments.reproduce_settings import ReproduceSettings
from hf_decentral.tools.experiments.runner import explain_tiny_result
from tests.cli.reproduce_command import commands, in_empty_folder, reproduce  # noqa: F401
from tests.scripts.launches import SMALL

DOCS = Path(__file__).resolve().parents[2] / "docs"


def test_dry_runs_of_every_size_write_nothing():
    for name, task in TASKS.items():
        for size, defaults in task.sizes.items():
            assert len(commands(f"{name} --size {size} --data mine")) == len(defaults.variants)
    assert not os.listdir()


PAIR = '{"en": "a house", "de": "ein Haus"}\n'


@pytest.mark.parametrize(
    ("flags", "files", "note"),
    [
        ("gpt2 --data my/texts", {}, "no file or folder 'my/texts' here, so the runs look for it on the Hub"),
        ("gpt2 --data texts.txt --hosts 2", {}, "would fail here: There is no file or folder 'texts.txt'"),
        ("gpt2 --data my", {"a.txt": "word " * 200}, "24,576,000 tokens, and would read its 1 kB"),
        ("gpt2 --data my --steps 1", {"a.txt": "word " * 200}, ""),
        ("gpt2 --data my", {"a.txt": " "}, "holds no text"),
        ("gpt2 --size paper", {}, ""),
        ("translation --data ./pairs", {}, "would fail here: There is no file or folder './pairs'"),
        ("translation --data my", {"train.jsonl": PAIR * 2000}, "'my' has no validation pairs"),
        ("translation --data my -- --paper_protocol", {"train.jsonl": PAIR * 2000}, ""),
        ("translation --data my", {"train.jsonl": PAIR * 2000, "valid.jsonl": PAIR}, ""),
        ("translation --data my", {"train.jsonl": PAIR, "valid.jsonl": PAIR}, "at least 12,800 times"),
        ("translation --data my", {"valid.jsonl": PAIR}, "has no training pairs"),
        ("translation --data my/a.jsonl -- --validation_file v.jsonl", {"a.jsonl": PAIR}, "v.jsonl"),
    ],
)
def test_a_dry_run_notes_problems_of_the_data_and_still_prints_its_commands(flags, files, note):
    for name, text in files.items():
        Path("my").mkdir(exist_ok=True)
        Path("my", name).write_text(text)
    output = reproduce(f"--dry-run --size small {flags}")
    notes = re.findall(
        r"^# ('my|The runs would|There is no file)(?!.*not in the cache)(.*)", output, flags=re.M
    )
    assert [note in "".join(found) for found in notes] == [True] * bool(note), output
    assert "--output_dir" in output and os.listdir() == ["my"] * bool(files)


@pytest.mark.parametrize("page", ["guides/reproducing.md", "reference/reproduce.md"])
def test_documented_commands_are_accepted(page):
    text = (DOCS / page).read_text().replace("\\\n", "")
    examples = re.findall(r"^hf-decentral reproduce (.*)", text, flags=re.M)
    if "--script" in text:  # the page has the user copy the scripts first
        CliRunner().invoke(build_app("init"), ["init", "--all"], catch_exceptions=False)
    assert examples and all(map(commands, examples))
    assert not [example for example in examples if "# The run '" in reproduce(f"--dry-run {example}")]


@pytest.mark.parametrize(
    ("flags", "run", "problem"),
    [
        ("gpt2 -- --learning_rate 1e-3", "allreduce", "mean '--lr'?"),
        ("gpt2 --set aer:lr=fast", "aer", "invalid float value: 'fast'"),
        ("gpt2 --hosts 2 -- --dropout 2", "allreduce", "--dropout=2.0"),
        ("gpt2 --set aer:step_scale=0", "aer", "--step_scale=0.0"),
        ("gpt2 -- --min_lr_ratio -1", "allreduce", "--min_lr_ratio=-1.0"),
        ("gpt2 -- --min_lr_ratio 10", "allreduce", "--min_lr_ratio=10.0"),
        ("gpt2 -- --embedding_scale -1", "allreduce", "--embedding_scale=-1.0"),
        ("translation --size paper --submit -- --lr 1", "allreduce", "mean '--learning_rate'?"),
        ("translation -- --max_tokens 0", "allreduce", "--max_tokens=0"),
    ],
)
def test_a_dry_run_ends_with_a_flag_that_the_script_refuses(flags, run, problem):
    last = reproduce(f"--dry-run {flags}").splitlines()[-1]
    assert last.startswith(f"# The run '{run}' would fail") and problem in last
    assert not os.listdir()


@pytest.mark.parametrize("flags", ["gpt2 -- --baseline runs/gpt2-tiny/allreduce", "translation --size paper"])
def test_a_dry_run_accepts_a_baseline_that_has_yet_to_train_and_flags_for_gpus(monkeypatch, flags):
    monkeypatch.setenv("DECENTRAL_ORDER", "unknown")  # the runs do not get it
    variables = dict(os.environ)
    assert "# The run '" not in reproduce(f"--dry-run {flags}")
    assert os.environ == variables


@pytest.mark.parametrize(
    ("flags", "is_timed"),
    [("--size times", True), ("--steps 12 -- --time_only", True), ("--size times -- --time_only no", False)],
)
def test_a_dry_run_knows_which_runs_are_only_timed(monkeypatch, flags, is_timed):
    monkeypatch.setattr("torch.cuda.device_count", lambda: 0)
    output = reproduce(f"translation --dry-run {flags}")
    assert ("no checkpoints" in output) == ("unknown, because these runs train on CPUs" in output) == is_timed
    assert "half a second" not in output


def test_flags_reach_their_runs_unchanged():
    runs = commands(
        "translation --size small --data 'my $pairs' --model mine --variants allreduce,aer+int8,untouched "
        "--seeds 2 --set aer+int8:learning_rate=2 -- --learning-rate 1 --prefix 'to [de]: ' --bf16"
    )
    folders = ["allreduce", "aer_int8", "untouched", "allreduce-seed1", "aer_int8-seed1"]
    assert [Path(run[-1]).name for run in runs] == folders
    for run in runs:
        assert {"--dataset_name=my $pairs", "--model=mine", "--prefix=to [de]: ", "--bf16"} <= set(run)
    assert {"--learning_rate=1", "--topology=allreduce", "--seed=0"} <= set(runs[0])
    assert {"--learning_rate=2", "--topology=aer", "--averaging=int8", "--seed=1"} <= set(runs[-1])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("gpt3", "mean 'gpt2'"),
        ("gpt2 --size smal", "mean 'small'"),
        ("gpt2 --size times", "--size times exists only for translation"),
        ("gpt2 small", "belongs to no flag"),
        ("gpt2 --size small", "without data"),
        ("gpt2 --variants alreduce", "mean 'allreduce'"),
        ("gpt2 --variants aer+int5", "unknown averaging"),
        ("gpt2 --variants allreduce+push_sum", "All-Reduce sends gradients"),
        ("gpt2 --variants allreduce,untouched", "only for translation"),
        ("gpt2 --model gpt2", "only for translation"),
        ("gpt2 --set lr=1", "VARIANT:FLAG=VALUE"),
        ("gpt2 --set ring:lr=1", "unknown variant"),
        ("gpt2 -- --seed 3", "--seeds"),
        ("gpt2 --seconds 0", "above 0"),
        ("gpt2 --seconds nan", "above 0"),
        ("gpt2 --seconds 5 --steps 5", "either the same time or the same steps"),
        ("gpt2 --seconds 5 --set aer:max_steps=5", "either the same time or the same steps"),
        ("gpt2 -- --max_seconds 5", "use --seconds"),
        ("translation --seconds 5", "only for gpt2"),
        ("gpt2 --hosts 3 --workers 4", "multiple of --hosts"),
        ("gpt2 --size paper --link 25", "bandwidth of a link"),
        ("gpt2 --recipe missing.yaml", "cannot be used"),
        ("translation -- --train_file pairs.tsv --hold_out false", "only training pairs"),
    ],
)
def test_bad_input_is_refused_before_any_work(arguments, message):
    with pytest.raises(DecentralizedError, match=f"(?i){message}"):
        reproduce(arguments)
    assert not os.listdir()


@pytest.mark.exhaustive
@pytest.mark.processes
@pytest.mark.parametrize(
    ("file", "flags", "message"),
    [
        ("text.txt", "", "dataset was files with hash"),
        ("recipe.yaml", "", "lr was 1 and is 2"),
        ("unrelated", "--workers 2", "workers was 8"),
        ("unrelated", "-- --clip 0", "clip was not set and is 0"),
    ],
)
def test_a_checkpoint_is_resumed_only_with_its_own_settings(file, flags, message):
    for name in ("text.txt", "recipe.yaml"):
        Path(name).write_text("lr: 1")
    same = "gpt2 --hosts 2 --variants aer --data text.txt --recipe recipe.yaml --output-dir out"
    assert "--resume" not in reproduce(same)
    subprocess.run(["sh", "-n", "out/commands.sh"], check=True)
    checkpoint = Path("out/aer/checkpoints/step_00000005")
    checkpoint.mkdir(parents=True)
    assert "--resume" not in reproduce(same)  # incomplete
    (checkpoint / "decentral.json").write_text("{}")
    assert "--resume" in reproduce(same)
    Path(file).write_text("lr: 2")
    with pytest.raises(CheckpointError, match=message):
        reproduce(f"{same} {flags}")
    assert "--resume" not in reproduce(f"{same} --overwrite --dry-run {flags}") and checkpoint.exists()
    assert "--resume" not in reproduce(f"{same} --overwrite {flags}") and not checkpoint.exists()


@pytest.mark.parametrize(
    ("flags", "recipe"),
    [
        *((flags, "gpt2_tiny_tuned") for flags in ("", "--seeds 2 --workers 4", "--set aer:lr=1e-3")),
        *(
            (flags, "gpt2_tiny")
            for flags in ("--data mine", "--steps 5000", "--seconds 60", "--workers 2", "-- --lr 1")
        ),
    ],
)
def test_the_tuned_recipe_serves_only_the_run_for_which_it_was_tuned(flags, recipe):
    for command in commands(f"gpt2 {flags}"):
        assert f"/{recipe}.yaml" in " ".join(command) and "=runs/gpt2-tiny/" in command[-1]


def check_last_lines_of_tiny_runs(methods):
    def explain(task, methods=methods, **flags):
        return explain_tiny_result(ReproduceSettings(task, **flags).build_experiment(), methods)

    for task in TASKS:
        _, command = explain(task)
        assert command.endswith(f"reproduce {task} --size quick") and "quick" in TASKS[task].sizes
        assert not explain(task, methods[:1])


@pytest.mark.processes
def test_translation_is_trained_compared_and_resumed(caplog):
    same = (
        "translation --workers 2 --steps 2 --variants allreduce,aer --output-dir out -- --max_samples 16 "
        "--max_tokens 200 --max_target_length 8 --save_strategy steps --save_steps 1"
    )
    output = reproduce(same)
    assert "AccumAdam on aer" in output and "Neither model has learned to translate" in output
    assert "the workers shared one machine" in output and "times as fast" not in output
    assert "│ source " in output
    assert "27.79" not in output  # the paper's score, which is of other data
    assert "Warning" not in output
    assert "--size quick" not in output  # those lines are about the unchanged tiny run
    check_last_lines_of_tiny_runs(load_comparison([Path("out")]).methods)
    baseline, gossip = json.loads(Path("out/report.json").read_text())["runs"]
    assert (baseline["optim"], gossip["optim"]) == ("adam", "accumadam")
    assert baseline["workers"] == 2 and baseline["seconds_to_baseline_loss"] > 0
    assert "bleu_p_value" not in gossip
    assert commands(same) == [] and "another --output-dir" not in caplog.text
    with pytest.raises(CheckpointError, match="max_steps was 2 and is 3"):
        reproduce(same.replace("--steps 2", "--steps 3"))
    Path("out/allreduce/summary.json").unlink()
    shutil.rmtree("out/allreduce/checkpoint-2")
    (command,) = commands(same)
    assert command[-1] == "--resume_from_checkpoint=out/allreduce/checkpoint-1"
    reproduce(same)
    resumed, kept = json.loads(Path("out/report.json").read_text())["runs"]
    assert resumed["val_loss"] == pytest.approx(baseline["val_loss"], rel=1e-3)
    assert resumed["sent_bytes"] == baseline["sent_bytes"]
    assert kept["seconds"] == gossip["seconds"]


def test_without_iproute2_the_runs_fall_back_to_loopback(monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda *args, **kwargs: None)
    output = reproduce("gpt2 --link 200mbit --dry-run")
    assert "No network can be emulated" in output and "accelerate.commands.launch" in output
    assert "takes stream(10, 2)" in reproduce("gpt2 --link 200mbit --variants allreduce,gossip --dry-run")


@pytest.mark.exhaustive
@pytest.mark.slow
@pytest.mark.quick
@pytest.mark.processes
def test_equal_seconds_give_more_steps_to_the_method_that_sends_less(monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda *args, **kwargs: None)
    # At this computed rate a step's bytes take minutes, so the speed of this machine does not matter.
    same = (
        "gpt2 --seconds 2700 --link 1kbit --workers 2 --variants allreduce,aer --output-dir out "
        "-- --n_layer 1 --n_embd 16 --block_size 16 --tokenizer bpe:300 --eval_contexts 8"
    )
    # Two workers on aer exchange in every second step, and the 20th counts the tenth model.
    assert "Times are computed" in reproduce(same)
    runs = json.loads(Path("out/report.json").read_text())["runs"]
    assert [run["steps"] for run in runs] == [10, 20]
    assert runs[1]["seconds"] == pytest.approx(runs[0]["seconds"], rel=0.05)
    for run in runs:
        assert run["learning_rate"] == pytest.approx(run["settings"]["lr"] / 10, rel=0.25)
    with pytest.raises(CheckpointError, match=r"max_seconds was 2700\.0 and is 9\.0"):
        reproduce(same.replace("2700", "9"))


def test_an_edited_recipe_from_init_is_not_ignored_silently():
    CliRunner().invoke(build_app("init"), ["init", "--all"], catch_exceptions=False)
    assert "is not used" not in reproduce("gpt2 --dry-run")
    recipe = Path("scripts/recipes/gpt2_tiny_tuned.yaml")
    recipe.write_text("lr: 1")
    assert f"Your {recipe} differs" in reproduce("gpt2 --dry-run")
    assert "is not used" not in reproduce(f"gpt2 --dry-run --recipe {recipe}")


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_failure_does_not_quote_an_earlier_attempt():
    log = Path("log.txt")
    log.write_text("old cause\nfailed (exitcode: 1)\n")
    with pytest.raises(LaunchError, match="new cause") as caught:
        launchers.LocalLauncher(1).run(["-c", "raise SystemExit('new cause')"], log)
    assert "old cause" not in str(caught.value)


@pytest.mark.parametrize(
    ("flags", "size"), [("", 32), ("--batch_size 3", 12), ("--batch_size 3 --global_batch_size 24", 3)]
)
def test_one_machine_takes_the_global_batch(flags, size):
    _, hook, _, alone = commands(f"gpt2 --size long --data mine -- {flags}")
    assert "--averaging=bf16" in hook and "--num_processes" not in alone
    assert {f"--batch_size={size}", "OMP_NUM_THREADS=1"} <= set(alone)


def test_one_machine_is_no_variant_between_real_hosts():
    assert len(commands("gpt2 --size long --data mine --hosts 2")) == 3
    with pytest.raises(DecentralizedError, match="'alone'"):
        reproduce("gpt2 --hosts 2 --variants allreduce,alone")


@pytest.mark.processes
def test_a_paper_run_from_before_the_protocol_is_resumed():
    same = "gpt2 --size paper --variants aer --output-dir out"
    reproduce(same)
    record, checkpoint = Path("out/aer/job.json"), Path("out/aer/checkpoints/step_00000005")
    older = json.loads(record.read_text())
    del older["paper_protocol"]
    record.write_text(json.dumps(older))
    checkpoint.mkdir(parents=True)
    (checkpoint / "decentral.json").write_text("{}")
    with pytest.raises(CheckpointError, match="paper_protocol was not set"):
        reproduce(f"{same} -- --paper_protocol true")
    assert "--resume" in reproduce(same)


@pytest.mark.processes
def test_a_run_of_an_earlier_release_is_resumed_with_a_note(caplog):
    caplog.set_level("INFO", logger="hf_decentral")
    same = "gpt2 --size paper --variants aer --output-dir out"
    reproduce(same)
    record, checkpoint = Path("out/aer/job.json"), Path("out/aer/checkpoints/step_00000005")
    checkpoint.mkdir(parents=True)
    (checkpoint / "decentral.json").write_text("{}")
    assert "--resume" in reproduce(same) and "holds a run of" not in caplog.text
    record.write_text(json.dumps(json.loads(record.read_text()) | {"version": "0.1.0"}))
    assert "--resume" in reproduce(same) and "holds a run of hf-decentral 0.1.0" in caplog.text


@pytest.mark.exhaustive
@pytest.mark.processes
def test_a_diverged_variant_fails_the_command_and_leaves_the_others_their_report():
    command = "gpt2 --workers 2 --steps 3 --variants aer,allreduce --output-dir out --set aer:lr=1e10 -- "
    command += " ".join(SMALL)
    with pytest.raises(DivergenceError, match="1 of 2 runs diverged: aer"):
        reproduce(command)
    comparison = load_comparison([Path("out")])
    assert [method.label for method in comparison.methods] == ["DDP"]
    assert comparison.verdict.sentences == ["The run aer diverged, and has no results"]
    assert not Path("out/aer/summary.json").exists() and not Path("out/aer/model").exists()
    with pytest.raises(DecentralizedError, match="has diverged"):
        load_comparison([Path("out/aer")])
    # Only other settings can end differently.
    assert not commands(command)
    assert len(commands(command.replace("1e10", "1e-3"))) == 1


def test_the_script_for_several_hosts_trains_on_after_a_run_has_diverged(monkeypatch):
    monkeypatch.setattr(launchers, "build_cluster_launcher", lambda *_: ["sh", "-c", 'eval "$9"', "sh"])
    folders = [Path("first"), Path("second")]
    for folder in folders:
        folder.mkdir()
    variables = os.environ | {"MACHINE_RANK": "0", "MASTER_ADDR": "127.0.0.1"}
    for first, continues in (("exit 3", False), ("touch first/diverged.txt; exit 3", True)):
        script = launchers.build_cluster_script([[first], ["touch second/summary.json"]], 2, 2, folders)
        assert subprocess.run(["sh", "-c", script], env=variables, check=False).returncode == 3
        assert Path("second/summary.json").exists() == continues
