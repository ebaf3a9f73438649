"""Jobs that share an experiment's folder, and what ``reproduce`` checks before it lets any of them train."""

import errno
import fcntl
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
from datasets import Dataset, DatasetDict, load_from_disk

from hf_decentral.errors import CheckpointError, DecentralizedError, LaunchError
from hf_decentral.job.checkpoint.model_files import ModelSave
from hf_decentral.launch.slurm.job import SlurmJob, StepResult, count_requested_gpus
from hf_decentral.tools.experiments import resume
from hf_decentral.tools.experiments.locks import lock_folder
from hf_decentral.tools.experiments.slurm import SlurmTrainer
from tests.cli.reproduce_command import commands, in_empty_folder, reproduce  # noqa: F401
from tests.tools.experiments.saved_states import make_state, save

TINY_RECIPE = Path(__file__).parents[3] / "scripts/recipes/gpt2_tiny.yaml"


def list_folders(flags):
    return [Path(run[-1]).name for run in commands(f"gpt2 --variants aer --output-dir out {flags}")]


def finish():
    Path("out/aer/summary.json").write_text("{}")
    Path("out/aer/metrics.jsonl").touch()


def test_a_folder_is_named_by_its_seed_in_whichever_job():
    assert list_folders("--seeds 3") == ["aer", "aer-seed1", "aer-seed2"]
    assert list_folders("--seed 1") == list_folders("--seeds 3 --only aer-seed1") == ["aer-seed1"]


def test_the_first_seed_of_an_earlier_release_keeps_its_folder():
    _, state = make_state(seed=3, hosts=2)
    save(5)
    Path("out/aer/job.json").write_text(json.dumps(state.settings))
    first, second = commands("gpt2 --variants aer --output-dir out --hosts 2 --seed 3 --seeds 2")
    assert first[-2:] == ["--output_dir=out/aer", "--resume"] and second[-1] == "--output_dir=out/aer-seed4"
    assert list_folders("--hosts 2") == ["aer-seed0"]


@pytest.mark.parametrize("recipe", [None, TINY_RECIPE])
def test_a_run_from_before_its_recipe_stated_the_window_is_continued(recipe):
    _, state = make_state(hosts=2, recipe=recipe)
    save(5)
    older = {name: value for name, value in state.settings.items() if name != "accum"}
    Path("out/aer/job.json").write_text(json.dumps(older))
    assert state.get_resume_flags() == ["--resume"]
    _, other = make_state(hosts=2, recipe=recipe, script_flags=["--accum=2"])
    assert other.list_changed_settings() == ["accum was not set and is 2"]


@pytest.mark.parametrize("flags", ["", "--hosts 2", "--submit", "--overwrite"])
def test_a_run_that_is_training_is_left_alone(flags):
    with lock_folder(Path("out/aer")):
        Path("out/aer/metrics.jsonl").write_text("kept")
        with pytest.raises(LaunchError, match=r"(?i)another job is training into 'out/aer'"):
            reproduce(f"gpt2 --output-dir out {flags}")
    assert Path("out/aer/metrics.jsonl").read_text() == "kept"


@pytest.mark.parametrize("code", [errno.ENOSYS, errno.ENOLCK])
def test_a_disk_without_locks_takes_a_run_and_a_model(monkeypatch, caplog, code):
    def refuse(*arguments):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(fcntl, "flock", refuse)
    with lock_folder(Path("run"), wait=True):
        ModelSave(Path("run/model"), "final", 0).complete(lambda folder: Path(folder, "weights").touch())
    assert os.listdir("run/model") == ["weights"]
    assert f"no locks ({os.strerror(code)})" in caplog.text


@pytest.mark.processes
def test_a_killed_job_leaves_no_lock():
    code = "import pathlib; from hf_decentral.tools.experiments.locks import lock_folder as lock\n"
    code += "with lock(pathlib.Path('run')): print(flush=True); input()"
    with subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        job.stdout.readline()
        with pytest.raises(LaunchError, match="'run'"), lock_folder(Path("run")):
            pass
        job.kill()
    with lock_folder(Path("run"), wait=True):
        pass


@pytest.mark.processes
def test_the_written_commands_refuse_a_locked_or_finished_run():
    def start():
        variables = os.environ | {"MACHINE_RANK": "0", "MASTER_ADDR": "127.0.0.1"}
        return subprocess.run(["sh", "out/commands.sh"], env=variables, capture_output=True, text=True)

    reproduce("gpt2 --hosts 2 --variants aer --output-dir out")
    with lock_folder(Path("out/aer")):
        assert "Another job" in start().stderr
    finish()
    assert "out/aer is finished" in start().stderr


@pytest.mark.processes
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("gpt2 --hosts 2 --set aer:learning_rate=1e-3", r"run 'aer'.*--learning_rate"),
        ("gpt2 --submit --set aer:accum=0", r"run 'aer'.*accum"),
        ("gpt2 --set aer:global_batch_size=2", r"run 'aer'.*global_batch_size"),
        ("gpt2 --prepare-only --data missing.txt", "missing.txt"),
        ("translation --size paper --set aer:max_tokens=0", r"run 'aer'.*max_tokens"),
    ],
)
def test_a_wrong_flag_of_a_later_run_is_refused_before_the_first(flags, message):
    with pytest.raises(LaunchError, match=message):
        reproduce(f"{flags} --output-dir out")
    assert not [*Path().glob("out/*/job.json"), *Path().glob("out/commands.sh")]


@pytest.mark.processes
def test_data_is_prepared_once_for_all_methods_and_seeds():
    reproduce("gpt2 --prepare-only --hosts 2 --seeds 2 --output-dir out -- --tokenizer bpe:300")
    assert Path("out/allreduce/preparation.txt").read_text().count("Prepared") == 1
    assert "is prepared" in reproduce("gpt2 --prepare-only --output-dir out -- --streaming")


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--slurm", "no Slurm job"),
        ("--submit --slurm", "inside a Slurm job"),
        ("--sbatch=-pgpu", "only with --submit"),
        ('--submit --sbatch="\'"', "close its quotes"),
        ("--only aer-seed1 --dry-run", "unknown run"),
    ],
)
def test_flags_for_jobs_are_checked(monkeypatch, flags, message):
    monkeypatch.delenv("SLURM_JOB_ID", raising=False)
    with pytest.raises(DecentralizedError, match=f"(?i){message}"):
        reproduce(f"gpt2 {flags}")


def test_each_submitted_job_gets_the_whole_experiment_and_trains_its_run():
    flags = "--seeds 2 --set aer:lr=1e-3 --data 'my $texts' --output-dir 'a b' -- --clip 0"
    output = reproduce(f"gpt2 --size paper --submit --dry-run --sbatch '-p gpu' {flags}")
    preparation, *jobs = (shlex.split(line) for line in output.splitlines() if line.startswith("sbatch"))
    assert "gpu" not in " ".join(preparation) and not os.listdir()
    for job, expected in zip(jobs, commands(f"gpt2 --size paper {flags}"), strict=True):
        assert {"--nodes=4", "--gpus-per-node=4", "-p", "gpu"} <= set(job)
        (command,) = commands(shlex.join(job[job.index("gpt2") :]))
        script = command.index("--main_process_port") + 2
        assert command[script:] == expected[script:]


def read_estimates(flags):
    lines = re.findall(
        r"^# (.+): (?:about )?(\S+) hours, about (\S+) GB", reproduce(f"--dry-run {flags}"), re.M
    )
    return {name: (hours, float(disk)) for name, hours, disk in lines}


def test_a_dry_run_gives_about_the_papers_hours_and_the_measured_size_of_a_checkpoint():
    found = read_estimates("gpt2 --size paper")
    assert [float(hours) for hours, _ in found.values()] == pytest.approx([32.5, 30.4, 62.9], rel=0.05)
    (_, disk), _ = read_estimates("gpt2 --size paper --variants aer --workers 2 --hosts 2").values()
    assert disk == pytest.approx(3 * 4.454 + 0.5, rel=0.01)
    hours = [float(hours) for hours, _ in read_estimates("translation --size paper").values()]
    assert hours[:3] == pytest.approx([7.4, 3.1, 5.9], rel=0.05)
    assert "aer: no estimate of the time" in reproduce("gpt2 --dry-run")


@pytest.mark.parametrize(
    ("flags", "saves", "gigabytes", "steps"),
    [("gpt2 --size paper", 30, 32.3, 20_000), ("translation --size paper", 5, 16.4, 30_000)],
)
def test_a_dry_run_counts_the_saves_and_their_time(flags, saves, gigabytes, steps):
    output = reproduce(f"--dry-run {flags} --variants aer")
    found = re.search(r"Saves: (\d+) checkpoints, about ([\d.]+) GB written", output)
    assert (int(found[1]), float(found[2])) == (saves, pytest.approx(saves * gigabytes, rel=0.01))
    interval = "save_every" if "gpt2" in flags else "save_steps"
    often = reproduce(f"--dry-run {flags} --variants aer -- --{interval} {steps // 100}")
    written, hours = re.search(r"about (\d+) GB written .* add about ([\d.]+) hours", often).groups()
    assert float(hours) == pytest.approx(float(written) / 3600, abs=0.05)


@pytest.mark.parametrize(
    ("task", "former"), [("gpt2", {"save_every": "5000"}), ("translation", {"save_steps": "2000"})]
)
def test_a_run_that_began_with_another_save_interval_is_kept(task, former):
    _, state = make_state(task, size="paper", hosts=2)
    state.prepare_folder(overwrite=False)
    finish()
    Path("out/aer/job.json").write_text(json.dumps(state.settings | former))
    assert make_state(task, size="paper", hosts=2)[1].list_changed_settings() == []


def test_a_save_interval_matters_if_checkpoints_are_averaged():
    make_state("translation", script_flags=["--average_last=2", "--save_steps=5"])[1].prepare_folder(False)
    finish()
    _, state = make_state("translation", script_flags=["--average_last=2", "--save_steps=9"])
    assert state.list_changed_settings() == ["save_steps was 5 and is 9"]


@pytest.fixture
def empty_caches(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "home/hub"))
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "home/datasets")


def read_gigabytes(output, *lines):
    return [float(re.search(rf"{line} about ([\d.]+) GB", output)[1]) for line in lines]


@pytest.mark.parametrize(
    ("flags", "data", "memory"),
    [
        ("gpt2 --size paper", 82, 22),
        ("gpt2 --size paper --workers 32", 82, 12.7),
        ("translation --size paper-en-fr", 60, 8.4),
    ],
)
def test_a_dry_run_gives_the_whole_disk_space_and_the_gpu_memory(empty_caches, flags, data, memory):
    output = reproduce(f"--dry-run {flags}")
    found = read_gigabytes(output, "Data:", "GPU memory:")
    assert found == pytest.approx([data, memory], rel=0.02) and "derived" in output
    runs, whole, missing = read_gigabytes(output, "All runs: .*,", "together:", "free, and")
    assert whole == missing == pytest.approx(runs + data, rel=0.01)


def test_a_dry_run_finds_a_small_disk_and_counts_what_is_there(empty_caches):
    for flag in ("", "--submit"):
        output = reproduce(f"gpt2 --size paper --dry-run {flag} -- --n_layer 1000 --n_embd 24576")
        assert output.splitlines()[-1].startswith("# NOT ENOUGH SPACE")
    assert "Enough space" in reproduce("gpt2 --dry-run")
    Path("home/hf_decentral/tokens").mkdir(parents=True)
    with Path("home/hf_decentral/tokens/train.bin").open("wb") as file:
        file.truncate(10**10)  # sparse
    whole, missing = read_gigabytes(reproduce("gpt2 --size paper --dry-run"), "together:", "free, and")
    assert whole - missing == pytest.approx(10, abs=1)


def test_a_begun_run_is_estimated_from_its_speed():
    _, state = make_state(size="paper", hosts=2)
    state.prepare_folder(overwrite=False)
    save(300_000)
    Path("out/aer/metrics.jsonl").write_text('{"step": 300000, "seconds": 36000}')
    assert read_estimates("gpt2 --size paper --hosts 2 --output-dir out")["aer"][0] == "10.0"


@pytest.mark.processes
def test_only_finished_runs_drop_their_checkpoints():
    _, state = make_state(hosts=2)
    state.prepare_folder(overwrite=False)
    save(5)
    same = "gpt2 --hosts 2 --variants aer,allreduce --output-dir out --drop-checkpoints"
    reproduce(same)
    assert state.saved_step == 5
    finish()
    reproduce(f"{same} --dry-run")
    assert state.saved_step == 5
    reproduce(same)
    assert state.saved_step == 0 and state.finished


def test_submitting_finished_runs_drops_their_checkpoints_too():
    _, state = make_state(hosts=2)
    state.prepare_folder(overwrite=False)
    save(5)
    finish()
    same = "gpt2 --hosts 2 --variants aer --output-dir out --drop-checkpoints --submit"
    reproduce(f"{same} --dry-run")
    assert state.saved_step == 5
    assert "Nothing to submit" in reproduce(same)
    assert state.saved_step == 0 and state.finished


@pytest.mark.parametrize("is_former_record", [False, True])
def test_tokenizing_a_saved_dataset_does_not_make_it_other_data(is_former_record):
    def tokenize(name):
        load_from_disk("pairs").map(lambda row: {name: 1})

    DatasetDict(train=Dataset.from_dict({"en": ["a"], "de": ["b"]})).save_to_disk("pairs")
    tokenize("first")
    _, state = make_state("translation", data="pairs")
    if is_former_record:  # it counted the caches that were there
        state.settings["dataset_name"] = (
            f"files with hash {resume._hash_files(Path('pairs'), Path('out'), True)}"
        )
    state.prepare_folder(overwrite=False)
    finish()
    if not is_former_record:
        tokenize("second")
    make_state("translation", data="pairs")[1].check_settings()
    next(Path("pairs/train").glob("data-*")).write_text("other")
    with pytest.raises(CheckpointError, match="dataset_name was"):
        make_state("translation", data="pairs")[1].check_settings()


@pytest.mark.parametrize(("value", "count"), [("2", 2), ("a100:2", 2), ("2080:3", 3), ("a100:1,v100:2", 3)])
def test_gpus_are_counted_as_requested(monkeypatch, value, count):
    monkeypatch.setenv("SLURM_GPUS_PER_NODE", value)
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "8")
    assert count_requested_gpus("1", 2) == count


@pytest.mark.parametrize(
    ("has_notice", "is_saved", "saved", "logged", "follows_a_run", "requeues"),
    [
        (True, True, 7, 7, False, True),
        (True, False, 5, 7, True, False),  # the save was lost
        (True, False, 0, 0, False, False),  # the whole job passed without progress
        (True, False, 0, 0, True, True),  # the next run was starting
        (True, False, 7, 7, False, True),  # the final model was being scored
        (False, False, 7, 7, True, False),  # a crash
    ],
)
def test_status_143_alone_requeues_nothing(has_notice, is_saved, saved, logged, follows_a_run, requeues):
    """Slurm cannot be made to signal at each of these moments; tests/slurm has the usual ones."""

    class Job(SlurmJob):
        def build_machine_flags(self, nodes):
            return []

        def run_step(self, *_):
            save(saved)
            Path("out/aer/metrics.jsonl").write_text(json.dumps({"step": logged}))
            self.has_notice = has_notice
            return StepResult(143, is_saved)

        def requeue(self):
            Path("requeued").touch()

    experiment, state = make_state(hosts=2)
    with pytest.raises(SystemExit if requeues else LaunchError):
        SlurmTrainer(Job("1", "1", 2, 2), experiment, follows_a_run).train(state, [], None)
    assert Path("requeued").exists() == requeues
